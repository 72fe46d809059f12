//! Finds the code blocks, links and heading anchors of a Markdown page.

use std::collections::BTreeSet;
use std::path::Path;

pub(super) fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// A fenced code block.
pub(super) struct Block<'t> {
    /// The number of the line with the opening fence.
    pub(super) line: usize,
    pub(super) language: &'t str,
    pub(super) lines: Vec<&'t str>,
}

pub(super) struct Page<'t> {
    pub(super) blocks: Vec<Block<'t>>,
    /// The lines outside code blocks, with their numbers.
    prose: Vec<(usize, &'t str)>,
}

impl<'t> Page<'t> {
    pub(super) fn parse(text: &'t str) -> Self {
        let (mut blocks, mut prose) = (Vec::new(), Vec::new());
        let mut open: Option<Block<'t>> = None;
        for (number, line) in (1..).zip(text.lines()) {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => {
                    open = Some(Block {
                        line: number,
                        language,
                        lines: Vec::new(),
                    });
                }
                (Some(_), Some(_)) => blocks.extend(open.take()),
                (None, Some(block)) => block.lines.push(line),
                (None, None) => prose.push((number, line)),
            }
        }
        assert_eq!(open.map(|it| it.line), None, "a code block is not closed");
        Self { blocks, prose }
    }

    /// The targets of inline links and link definitions, with their line numbers.
    pub(super) fn links(&self) -> Vec<(usize, String)> {
        let mut links = Vec::new();
        for &(number, line) in &self.prose {
            let outside_code: String = line.split('`').step_by(2).collect();
            let inline = outside_code.split("](").skip(1);
            let defined = outside_code
                .split_once("]: ")
                .filter(|(label, _)| label.starts_with('[') && !label.contains(']'));
            let targets = inline
                .chain(defined.map(|(_, target)| target))
                .filter_map(|rest| rest.split([')', ' ']).next());
            links.extend(targets.map(|target| (number, target.to_owned())));
        }
        links
    }

    /// The anchors that GitHub gives the headings. A repeated heading gets a number.
    pub(super) fn anchors(&self) -> BTreeSet<String> {
        let mut anchors = BTreeSet::new();
        for (_, line) in self.prose.iter().filter(|(_, it)| it.starts_with('#')) {
            let Some(heading) = line.trim_start_matches('#').strip_prefix(' ') else {
                continue;
            };
            let mut plain = heading.trim().to_lowercase().replace(' ', "-");
            plain.retain(|it| it.is_alphanumeric() || it == '-' || it == '_');
            let (mut anchor, mut repeats) = (plain.clone(), 0);
            while !anchors.insert(anchor) {
                repeats += 1;
                anchor = format!("{plain}-{repeats}");
            }
        }
        anchors
    }
}
