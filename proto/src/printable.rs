//! Escapes text that users have chosen, such as file names, before a terminal shows it.
//!
//! Characters are escaped as in a JSON string, so a JSON document keeps its meaning.

use std::fmt::{self, Write};

/// Whether a terminal would act on this character, or reorder the text around it.
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A name or a path as a part of one line. Bytes that are not UTF-8 are shown like `\xff`.
pub struct Name<'a>(pub &'a [u8]);

impl fmt::Display for Name<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            escape(formatter, chunk.valid(), &[])?;
            for byte in chunk.invalid() {
                write!(formatter, "\\x{byte:02x}")?;
            }
        }
        Ok(())
    }
}

/// Text that keeps its line feeds and tabs.
pub struct Lines<'a>(pub &'a str);

impl fmt::Display for Lines<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        escape(formatter, self.0, &['\n', '\t'])
    }
}

fn escape(out: &mut impl Write, text: &str, kept: &[char]) -> fmt::Result {
    let mut start = 0;
    let escaped = |(_, it): &(usize, char)| is_unprintable(*it) && !kept.contains(it);
    for (at, character) in text.char_indices().filter(escaped) {
        out.write_str(&text[start..at])?;
        match character {
            '\n' | '\r' | '\t' => write!(out, "{}", character.escape_default())?,
            _ => write!(out, "\\u{:04x}", u32::from(character))?,
        }
        start = at + character.len_utf8();
    }
    out.write_str(&text[start..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_in_its_line_and_controls_no_terminal() {
        let shown = |name: &[u8]| Name(name).to_string();
        assert_eq!(shown("a b, grün".as_bytes()), "a b, grün");
        assert_eq!(shown(b"a\n2021\x1b[0m\xff."), r"a\n2021\u001b[0m\xff.");
        assert_eq!(shown("\u{9b}\u{202e}x".as_bytes()), r"\u009b\u202ex");
        assert_eq!(Lines("a\n\tb\r").to_string(), "a\n\tb\\r");
    }
}
