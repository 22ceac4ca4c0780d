//! The code blocks of the manual.
//!
//! In a procedure, a block of the language `sh` consists of steps. Each step starts with a comment
//! that names its machines, such as `# On nbd-1-1 and nbd-1-2:`. Blocks of other languages are
//! files or expected output.

use std::fs;
use std::path::Path;

/// All sections of this page are procedures. On other pages, those with steps are.
const OPERATIONS: &str = "docs/OPERATIONS.md";

/// Here, a section that only shows a file is a procedure too.
const FILES: &str = "docs/FILES.md";

/// The page, by section. Sections without code blocks are left out.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) sections: Vec<Section>,
}

#[derive(Debug)]
pub(super) struct Section {
    pub(super) heading: String,
    pub(super) blocks: Vec<Block>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Block {
    Commands(Vec<Step>),
    /// Commands that name no machine.
    Script(String),
    Text(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) place: Place,
    pub(super) script: String,
}

/// The machines on which a step runs, one after the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    /// All running machines whose names start with this prefix.
    Each(&'static str),
    Named(Vec<String>),
}

impl Page {
    /// Joins the procedures of all pages for users.
    pub(super) fn procedures() -> Result<Self, String> {
        let unlisted = |error| format!("list the directory docs: {error}");
        let mut sections = Vec::new();
        for entry in fs::read_dir(super::checkout().join("docs")).map_err(unlisted)? {
            let path = entry.map_err(unlisted)?.path();
            if path.extension().is_some_and(|extension| extension == "md") {
                let all = Self::read(&path)?.sections.into_iter();
                sections.extend(all.filter(|one| one.is_procedure(&path)));
            }
        }
        Ok(Self { sections })
    }

    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = fs::read_to_string(path).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text)).map_err(|why| format!("{}: {why}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut sections = vec![Section { heading: String::new(), blocks: Vec::new() }];
        let mut lines = (1..).zip(text.lines());
        while let Some((number, line)) = lines.next() {
            if let Some((_, heading)) = line.split_once("# ").filter(|_| line.starts_with('#')) {
                sections.push(Section { heading: heading.to_owned(), blocks: Vec::new() });
            } else if let Some(language) = line.strip_prefix("```") {
                let body = lines.by_ref().map(|(_, line)| line).take_while(|line| *line != "```");
                let block = Block::parse(language, &body.collect::<Vec<_>>());
                let block = block.map_err(|why| format!("the block in line {number} {why}"))?;
                sections.last_mut().expect("the list starts with a section").blocks.push(block);
            } else if line.starts_with("    ") || line.contains("```") || line.starts_with("~~~") {
                return Err(format!("line {number} hides a block; start it with ``` in column 1"));
            }
        }
        sections.retain(|section| !section.blocks.is_empty());
        Ok(Self { sections })
    }

    /// The blocks of a section. An unknown section has none.
    pub(super) fn blocks(&self, heading: &str) -> &[Block] {
        let section = self.sections.iter().find(|section| section.heading == heading);
        section.map_or(&[], |section| &section.blocks)
    }

    /// Compares the page with the sections that scenarios use, each with its number of blocks.
    pub(super) fn differences(&self, used: &[(&str, usize)]) -> Vec<String> {
        let mut differences = Vec::new();
        for (index, Section { heading, blocks }) in self.sections.iter().enumerate() {
            if self.sections[..index].iter().any(|earlier| earlier.heading == *heading) {
                differences.push(format!("two sections have the heading {heading:?}"));
            }
            if blocks.iter().any(|block| matches!(block, Block::Script(_))) {
                differences
                    .push(format!("a block of {heading:?} lacks a line like `# On nbd-1-1:`"));
            }
            if !used.iter().any(|(name, _)| name == heading) {
                differences.push(format!("no scenario runs the section {heading:?}"));
            }
        }
        for (heading, expected) in used {
            let found = self.blocks(heading).len();
            if found != *expected {
                differences
                    .push(format!("{heading:?} has {found} blocks; its scenario uses {expected}"));
            }
        }
        differences
    }
}

impl Section {
    fn is_procedure(&self, page: &Path) -> bool {
        let has_only_text = self.blocks.iter().all(|block| matches!(block, Block::Text(_)));
        page.ends_with(OPERATIONS) || self.has_steps() || (page.ends_with(FILES) && has_only_text)
    }

    fn has_steps(&self) -> bool {
        self.blocks.iter().any(|block| matches!(block, Block::Commands(_)))
    }
}

impl Block {
    fn parse(language: &str, lines: &[&str]) -> Result<Self, String> {
        match language {
            "sh" if lines.iter().any(|line| line.starts_with("# On ")) => {
                parse_steps(lines).map(Self::Commands)
            }
            "sh" => Ok(Self::Script(lines.join("\n") + "\n")),
            "json" | "text" | "toml" | "yaml" => Ok(Self::Text(lines.join("\n") + "\n")),
            _ => Err(format!("has the language {language:?}; use sh, json, text, toml or yaml")),
        }
    }
}

fn parse_steps(lines: &[&str]) -> Result<Vec<Step>, String> {
    let mut steps: Vec<Step> = Vec::new();
    for line in lines.iter().filter(|line| !line.is_empty()) {
        if let Some(place) = line.strip_prefix("# On ").and_then(|rest| rest.strip_suffix(':')) {
            steps.push(Step { place: Place::parse(place), script: String::new() });
            continue;
        }
        let step = steps.last_mut().ok_or("must start with a line such as `# On nbd-1-1:`")?;
        // `bash -e` ignores a failure before `&&`, unless it ends the script.
        if step.script.contains("&&") {
            return Err("may have `&&` only in the last line of a step".to_owned());
        }
        step.script += &format!("{line}\n");
    }
    Ok(steps)
}

impl Place {
    fn parse(text: &str) -> Self {
        match text {
            "each machine" => Self::Each("nbd-"),
            "each test machine" => Self::Each("test-"),
            names => {
                Self::Named(names.replace(" and ", ", ").split(", ").map(str::to_owned).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# Title\n## One\n```sh\n# On a, b and c:\nx\ny && z\n\n\
        # On each machine:\n# why\nw\n```\n## Prose\n### Two\n```text\nsaid\n```\n";

    #[test]
    fn steps_belong_to_the_machines_above_them() {
        let page = Page::parse(PAGE).unwrap();
        let step = |place, script: &str| Step { place, script: script.to_owned() };
        let named = Place::Named(["a", "b", "c"].map(str::to_owned).into());
        let steps = vec![step(named, "x\ny && z\n"), step(Place::Each("nbd-"), "# why\nw\n")];
        assert_eq!(page.blocks("One"), [Block::Commands(steps)]);
        assert_eq!(page.blocks("Two"), [Block::Text("said\n".to_owned())]);
    }

    #[test]
    fn blocks_without_a_scenario_are_found() {
        let page = Page::parse(PAGE).unwrap();
        assert_eq!(page.differences(&[("One", 1), ("Two", 1)]), [""; 0]);
        assert_eq!(page.differences(&[("One", 1)]), ["no scenario runs the section \"Two\""]);
        assert_eq!(page.differences(&[("One", 2), ("Two", 1), ("Gone", 1)]).len(), 2);
    }

    #[test]
    fn commands_that_could_escape_the_test_are_refused() {
        for text in [
            "```sh\nx\n# On a:\ny\n```",
            "```bash\nx\n```",
            "1. y\n   ```sh\n   x\n   ```",
            "y\n\n    x",
            "```sh\n# On a:\nx && y\nz\n```",
        ] {
            assert!(Page::parse(text).is_err(), "{text}");
        }
        let no_machine = Page::parse("# One\n```sh\nx\n```").unwrap();
        assert_eq!(no_machine.differences(&[("One", 1)]).len(), 1);
    }
}
