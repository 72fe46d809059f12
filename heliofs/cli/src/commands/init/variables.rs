//! Files of variables, as units read them by `EnvironmentFile=`. Lines about other things stay as they are.

/// Sets variables in the text of such a file.
///
/// Errors: the variable that has another value already, unless it `may_replace` it.
pub(super) fn set(
    text: &str,
    variables: &[(&'static str, String)],
    may_replace: bool,
) -> Result<String, &'static str> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (name, value) in variables {
        let new = format!("{name}={}", quote(value));
        // Of several the last one counts.
        let found = lines.iter_mut().rev().find(|line| is_of(line, name));
        match found {
            Some(line) if get(line, name) == Some(value.as_str()) || *line == new => {}
            Some(line) if may_replace => *line = new,
            Some(_) => return Err(*name),
            None => lines.push(new),
        }
    }
    Ok(lines.join("\n") + "\n")
}

/// Whether a variable is set in such a text.
pub(super) fn has(text: &str, name: &str) -> bool {
    text.lines().any(|line| is_of(line, name))
}

fn is_of(line: &str, name: &str) -> bool {
    get(line, name).is_some()
}

/// The value, if nothing in it is escaped.
fn get<'l>(line: &'l str, name: &str) -> Option<&'l str> {
    let value = line.trim().strip_prefix(name)?.trim_start();
    Some(value.strip_prefix('=')?.trim().trim_matches('"'))
}

/// Source: systemd.exec(5), "EnvironmentFile="; shells read the same.
fn quote(value: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.,:/+=@%[]".contains(&byte);
    if value.bytes().all(plain) {
        return value.to_owned();
    }
    let mut quoted = String::from('"');
    for letter in value.chars() {
        if "\"\\`$".contains(letter) {
            quoted.push('\\');
        }
        quoted.push(letter);
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_lines_stay_and_another_value_is_not_replaced_unasked() {
        let text = "# By hand.\nRUST_LOG=debug\nBIND_ADDR=\"10.0.0.1:7880\"";
        let same = [
            ("BIND_ADDR", "10.0.0.1:7880".to_owned()),
            ("VOLUMES", "helio://a/v helio://b/w".to_owned()),
        ];
        let set_once = set(text, &same, false).unwrap();
        assert_eq!(
            set_once,
            format!("{text}\nVOLUMES=\"helio://a/v helio://b/w\"\n")
        );
        assert_eq!(set(&set_once, &same, false).unwrap(), set_once);
        let other = [("BIND_ADDR", "10.0.0.2:7880".to_owned())];
        assert_eq!(set(text, &other, false), Err("BIND_ADDR"));
        let replaced = set(text, &other, true).unwrap();
        assert_eq!(
            replaced,
            "# By hand.\nRUST_LOG=debug\nBIND_ADDR=10.0.0.2:7880\n"
        );
        assert!(has(text, "BIND_ADDR") && !has(text, "BIND") && !has("#A=1", "A"));
    }

    #[test]
    fn what_shells_and_systemd_would_take_apart_is_quoted() {
        assert_eq!(quote("a+b/c=="), "a+b/c==");
        assert_eq!(quote(r#"a$b"c\d e"#), r#""a\$b\"c\\d e""#);
    }
}
