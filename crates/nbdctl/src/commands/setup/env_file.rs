//! Files of `NAME=value` lines, which the units read.

use std::path::Path;

use anyhow::Result;

use super::files;

/// A missing file has no variables.
pub(super) fn read(path: &Path) -> Result<Vec<(String, String)>> {
    let text = files::read(path)?.unwrap_or_default();
    Ok(text.lines().filter_map(parse).map(|(name, value)| (name.into(), value.into())).collect())
}

/// Sets `variables`, and keeps the operator's other lines. An empty value removes its variable.
pub(super) fn update(path: &Path, variables: &[(&str, String)]) -> Result<()> {
    files::write(path, &merge(&files::read(path)?.unwrap_or_default(), variables), 0o640)
}

fn merge(old: &str, variables: &[(&str, String)]) -> String {
    let is_set = |name: &str| variables.iter().any(|(other, _)| *other == name);
    let kept = old.lines().filter(|line| parse(line).is_none_or(|(name, _)| !is_set(name)));
    let new = variables.iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| {
        let quote = if value.contains(' ') { "'" } else { "" };
        format!("{name}={quote}{value}{quote}\n")
    });
    kept.map(|line| format!("{line}\n")).chain(new).collect()
}

fn parse(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim().split_once('=')?;
    (!name.starts_with(['#', ';'])).then(|| (name.trim(), value.trim().trim_matches(['"', '\''])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_other_lines() {
        let merged = merge("# A=0\nA=1\nB=2", &[("A", "/my disk".to_owned())]);
        assert_eq!(merged, "# A=0\nB=2\nA='/my disk'\n");
        let read: Vec<_> = merged.lines().filter_map(parse).collect();
        assert_eq!(read, [("B", "2"), ("A", "/my disk")]);
    }
}
