//! Finds comment lines that break off in the middle of a sentence. Such lines remain when a long
//! line is wrapped without the rest of its paragraph.

/// A line counts as broken only if the next word would still end before this column. The margin
/// to the line limit tolerates small edits.
const SHORT_COLUMNS: usize = 60;

/// Returns the numbers of the broken lines, counted from 1.
pub(super) fn broken_lines(source: &str) -> Vec<usize> {
    let mut in_code_block = false;
    let mut broken = Vec::new();
    for (number, (line, next)) in (1..).zip(source.lines().zip(source.lines().skip(1))) {
        let Some(text) = comment_text(line) else { continue };
        if text.starts_with("```") {
            in_code_block = !in_code_block;
        } else if !in_code_block
            && !text.starts_with(['#', '|'])
            && text.ends_with(|last: char| last.is_alphanumeric() || ",`".contains(last))
            && let Some(word) = comment_text(next).and_then(|next| next.split(' ').next())
            && word.starts_with(|first: char| first.is_alphabetic() || "[(`".contains(first))
            && !word.starts_with("```")
            && line.chars().count() + word.chars().count() < SHORT_COLUMNS
        {
            broken.push(number);
        }
    }
    broken
}

fn comment_text(line: &str) -> Option<&str> {
    Some(line.trim().strip_prefix("//")?.trim_start_matches(['/', '!']).trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranded_word_is_found() {
        let full = "word ".repeat(18);
        assert_eq!(broken_lines(&format!("//! **Rule.** {full}\n//!  last\n//! line.\n")), [2]);
    }

    #[test]
    fn headings_lists_code_and_whole_sentences_may_be_short() {
        for source in [
            "/// # Errors\n/// The disk is full.",
            "/// - one\n/// - two",
            "/// ```text\n/// offset\n/// length\n/// ```\n/// Text.",
            "// One sentence.\n// Another one.",
            "// no period\nlet x = 1;",
        ] {
            assert_eq!(broken_lines(source), [0; 0], "{source}");
        }
    }
}
