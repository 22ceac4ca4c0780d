//! Word splitting and quoting for bash. bash inserts a completion verbatim, so an unquoted name
//! could run a command.

use crate::shell::PLAIN;

/// A line up to the cursor.
#[derive(Debug, PartialEq, Eq)]
struct Line {
    /// The unquoted words. The last word may be empty.
    words: Vec<String>,
    /// Where the last word begins in the line.
    last: usize,
}

impl Line {
    /// Returns `None` if a quote is open, because the quote changes which text bash replaces.
    fn split(line: &str) -> Option<Self> {
        let (mut words, mut word, mut last) = (Vec::new(), String::new(), 0);
        let mut quote = None;
        let mut characters = line.char_indices();
        while let Some((at, character)) = characters.next() {
            match (quote, character) {
                (Some(open), _) if character == open => quote = None,
                (None, '\'' | '"') => quote = Some(character),
                (None | Some('"'), '\\') => word.extend(characters.next().map(|(_, next)| next)),
                (None, ' ' | '\t' | '\n') => {
                    // Consecutive spaces are one separator.
                    if at > last {
                        words.push(std::mem::take(&mut word));
                    }
                    last = at + 1;
                }
                _ => word.push(character),
            }
        }
        words.push(word);
        quote.is_none().then_some(Self { words, last })
    }
}

/// Escapes a name so that bash reads it as one literal word.
fn quoted(name: &str) -> String {
    let mut word = String::new();
    for character in name.chars() {
        if !character.is_alphanumeric() && !PLAIN.contains(character) {
            word.push('\\');
        }
        word.push(character);
    }
    word
}

/// Returns the results of `complete` as replacements for `replaced`, the end of `line`. bash starts
/// a new word at characters such as `:`, so the text before them is stripped.
pub(super) fn offer(
    line: &str,
    replaced: &str,
    complete: impl Fn(&[String]) -> Vec<String>,
) -> Vec<String> {
    let Some(Line { words, last }) = Line::split(line) else { return Vec::new() };
    let kept = line[last..].strip_suffix(replaced).unwrap_or_default();
    let Some(kept) = Line::split(kept) else { return Vec::new() };
    let kept = kept.words.concat();
    let names = complete(&words).into_iter();
    names.filter_map(|name| name.strip_prefix(&kept).map(quoted)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_as_bash_does() {
        for (line, words) in [
            ("nbdctl volume  show v", Some(&["nbdctl", "volume", "show", "v"][..])),
            ("nbdctl ", Some(&["nbdctl", ""])),
            (r"nbdctl my\ disk", Some(&["nbdctl", "my disk"])),
            (r#"nbdctl 'a b'"c \" d""#, Some(&["nbdctl", r#"a bc " d"#])),
            ("nbdctl '' x", Some(&["nbdctl", "", "x"])),
            ("nbdctl 'a", None),
            ("", Some(&[""])),
        ] {
            let words = words.map(|words| words.iter().map(ToString::to_string).collect());
            assert_eq!(Line::split(line).map(|line| line.words), words, "{line}");
        }
    }

    #[test]
    fn names_are_offered_as_words() {
        let names = ["a:b:1", "a:b:2", "my disk", "$(reboot)", "größe", "--volume=v"];
        let offered = |line: &str, replaced: &str| {
            offer(line, replaced, |words| {
                let fits = |name: &&&str| name.starts_with(words.last().unwrap().as_str());
                names.iter().filter(fits).map(|name| (*name).to_owned()).collect()
            })
        };
        assert_eq!(offered("x a:", ""), ["b:1", "b:2"]);
        assert_eq!(offered("x a:b", "b"), ["b:1", "b:2"]);
        assert_eq!(offered("x a", "a"), ["a:b:1", "a:b:2"]);
        assert_eq!(offered("x my", "my"), [r"my\ disk"]);
        assert_eq!(offered(r"x my\ d", r"my\ d"), [r"my\ disk"]);
        assert_eq!(offered(r"x \$", r"\$"), [r"\$\(reboot\)"]);
        assert_eq!(offered("x gr", "gr"), ["größe"]);
        assert_eq!(offered("x --volume=", ""), ["v"]);
        assert_eq!(offered("x 'my", "my"), [""; 0]);
    }
}
