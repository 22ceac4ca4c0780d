//! Shows untrusted text, such as volume names, to people. The CLI, the console and logs do this.

/// Punctuation that needs no quoting in any shell.
pub const SHELL_PLAIN: &str = "-_./:@%+=,";

/// Whether a character is a control character, ends a line, changes the text direction, or has no
/// width. These are the categories Cc, Zl, Zp and Cf of Unicode 16.
#[must_use]
pub fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{600}'..='\u{605}' | '\u{61c}' | '\u{6dd}' | '\u{70f}'
            | '\u{890}'..='\u{891}' | '\u{8e2}' | '\u{180e}' | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}' | '\u{110bd}' | '\u{110cd}' | '\u{13430}'..='\u{1343f}'
            | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0001}'
            | '\u{e0020}'..='\u{e007f}')
}

/// Escapes control characters and invisible characters.
#[must_use]
pub fn visible(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    for c in text.chars() {
        if is_invisible(c) {
            visible.extend(c.escape_default());
        } else {
            visible.push(c);
        }
    }
    visible
}

/// Makes one line of a text, and cuts it where it would exceed `bytes_max` in JSON.
#[must_use]
pub fn clipped(text: &str, bytes_max: usize) -> String {
    let (mut line, mut bytes) = (String::new(), 0);
    for c in text.chars() {
        bytes += c.len_utf8() + usize::from(matches!(c, '"' | '\\'));
        if bytes > bytes_max {
            return line + "...";
        }
        line.push(if c.is_control() || c.is_whitespace() { ' ' } else { c });
    }
    line
}

/// Quotes a word for a shell if it is empty or contains special characters. Invisible characters
/// would not survive the screen and the clipboard, so they become escapes in `$'...'`.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || SHELL_PLAIN.contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    let needs_escape = |c: char| is_invisible(c) || (c.is_whitespace() && c != ' ');
    if !text.contains(needs_escape) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let escape = |c: char| match c {
        '\\' | '\'' => format!("\\{c}"),
        c if needs_escape(c) => c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect(),
        c => c.to_string(),
    };
    format!("$'{}'", text.chars().map(escape).collect::<String>())
}
