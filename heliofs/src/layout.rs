//! Tests that only `cli.rs` imports a command, by reading the sources.

use std::fs;
use std::path::Path;

/// A word, `::` or another sign, and its line.
type Token<'a> = (&'a str, usize);

/// Bytes of the comment or literal that `text` begins with; `None`: it begins with code.
fn prose_bytes(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text[from..].find(end)? + end.len());
    if text.starts_with("//") {
        return through(2, "\n").or(Some(text.len()));
    }
    if text.starts_with("/*") {
        return through(2, "*/");
    }
    if let Some(raw) = text.strip_prefix("br").or(text.strip_prefix('r')) {
        let quoted = raw.trim_start_matches('#');
        let end = format!("\"{}", &raw[..raw.len() - quoted.len()]);
        return through(text.len() - quoted.strip_prefix('"')?.len(), &end);
    }
    let mut letters = text.char_indices();
    let (_, quote) = letters.next()?;
    let is_letter = quote == '\'' && (text.starts_with("'\\") || text.chars().nth(2) == Some('\''));
    if quote != '"' && !is_letter {
        return None;
    }
    while let Some((at, letter)) = letters.next() {
        if letter == quote {
            return Some(at + 1);
        }
        if letter == '\\' {
            letters.next();
        }
    }
    None
}

fn tokens(mut text: &str) -> Vec<Token<'_>> {
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let (mut tokens, mut line) = (Vec::new(), 1);
    while let Some(first) = text.chars().next() {
        let prose = prose_bytes(text);
        let (token, rest) = text.split_at(match prose {
            Some(bytes) => bytes,
            None if is_word(first) => text.find(|it| !is_word(it)).unwrap_or(text.len()),
            None if text.starts_with("::") => 2,
            None => first.len_utf8(),
        });
        if prose.is_none() && !first.is_whitespace() {
            tokens.push((token, line));
        }
        line += token.matches('\n').count();
        text = rest;
    }
    tokens
}

/// Follows the path, or tree of paths, that `tokens` begin with from the module `at`. Adds where each ends, with its line, to `ends`;
/// returns the tokens behind it.
fn follow<'a, 't>(
    mut tokens: &'t [Token<'a>],
    mut at: Vec<&'a str>,
    ends: &mut Vec<(Vec<&'a str>, usize)>,
) -> &'t [Token<'a>] {
    while let [(word, line), rest @ ..] = tokens {
        tokens = rest;
        match *word {
            "{" => loop {
                tokens = match tokens {
                    [] => return tokens,
                    [("}", _), rest @ ..] => return rest,
                    [(",", _), rest @ ..] | [("as", _), _, rest @ ..] => rest,
                    branch => follow(branch, at.clone(), ends),
                };
            },
            "crate" => at.clear(),
            "super" => at.truncate(at.len().saturating_sub(1)),
            "self" | "*" => {}
            name => at.push(name),
        }
        let [("::", _), rest @ ..] = tokens else {
            ends.push((at, *line));
            break;
        };
        tokens = rest;
    }
    tokens
}

/// Where `text`, the file `file` below `src`, names a command that is not its own: `file:line: path` each.
fn breaches(file: &str, text: &str) -> Vec<String> {
    let mut module: Vec<&str> = match file {
        "cli.rs" => return Vec::new(),
        "main.rs" => Vec::new(),
        _ => file.trim_end_matches(".rs").split('/').collect(),
    };
    let own = (module.len() > 1 && module[0] == "commands").then(|| module[..2].to_vec());
    let tokens = tokens(text);
    // For each open brace, how long `module` was before it: `super` means another module inside of `mod tests { … }`.
    let (mut rest, mut braces, mut ends) = (&tokens[..], Vec::new(), Vec::new());
    while let [_, behind @ ..] = rest {
        rest = match rest {
            [("mod", _), (name, _), ("{", _), inside @ ..] => {
                braces.push(module.len());
                module.push(name);
                inside
            }
            [("{", _), ..] => {
                braces.push(module.len());
                behind
            }
            [("}", _), ..] => {
                module.truncate(braces.pop().expect("braces are balanced"));
                behind
            }
            [("use", _), ..] => follow(behind, module.clone(), &mut ends),
            [_, ("::", _), ..] => follow(rest, module.clone(), &mut ends),
            _ => behind,
        };
    }
    let is_own = |path: &[&str]| own.as_ref().is_some_and(|own| path.starts_with(own));
    ends.into_iter()
        .filter(|(path, _)| path.first() == Some(&"commands") && !is_own(path))
        .map(|(path, line)| format!("{file}:{line}: {}", path.join("::")))
        .collect()
}

/// The Rust files in and below `folder`, by their paths from `root`.
fn sources(root: &Path, folder: &Path) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(sources(root, &path));
        } else if path.extension().is_some_and(|it| it == "rs") {
            files.push(path.strip_prefix(root).unwrap().display().to_string());
        }
    }
    files
}

#[test]
fn only_cli_imports_a_command() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files = sources(&root, &root);
    assert!(files.iter().any(|file| file.starts_with("commands/")));
    let read = |file: &str| fs::read_to_string(root.join(file)).unwrap();
    let found = files.iter().flat_map(|file| breaches(file, &read(file)));
    let found: Vec<String> = found.collect();
    assert!(
        found.is_empty(),
        "only cli.rs may import a command; move what is shared to target/, volume/, service/ or show/:\n{}",
        found.join("\n")
    );
}

#[test]
fn an_import_of_a_command_is_named_with_file_and_line() {
    for (file, text) in [
        ("show/units.rs", "\nuse crate::commands::gc;"),
        ("show/units.rs", "use crate::{a as b,\ncommands::{gc}};"),
        (
            "show/units.rs",
            "f('\"', r#\"\"\"#);\nuse crate::commands::gc;",
        ),
        ("main.rs", "\nuse commands::gc;"),
        ("commands.rs", "\npub(crate) use gc::*;"),
        ("commands/up.rs", "\nuse super::gc::{self as other};"),
        ("commands/up.rs", "mod tests { }\nuse super::gc;"),
        ("commands/up.rs", "mod tests {\nuse super::super::gc; }"),
        ("commands/up/a.rs", "\nuse super::super::gc;"),
    ] {
        assert_eq!(breaches(file, text), [format!("{file}:2: commands::gc")]);
    }
    let called = breaches("commands/up.rs", "fn f() { super::gc::run() }");
    assert_eq!(called, ["commands/up.rs:1: commands::gc::run"]);
    let all = breaches("commands/up.rs", "use super::*;");
    assert_eq!(all, ["commands/up.rs:1: commands"]);
}

#[test]
fn cli_and_a_command_s_own_files_may_import_it() {
    for (file, text) in [
        ("cli.rs", "use crate::commands::gc;"),
        ("commands/up.rs", "mod tests { use super::*; }"),
        ("commands/up/a.rs", "use super::{b, c::D};"),
        ("commands/up/a.rs", "use crate::commands::up::b;"),
        ("show.rs", "// crate::commands::gc\nf(\"crate::commands\");"),
    ] {
        assert_eq!(breaches(file, text), [""; 0], "{text}");
    }
}
