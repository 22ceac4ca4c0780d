use super::*;

const GUIDE: &str =
    "# Guide\n## Lost majority\n## Edit `a_b.toml`\n## Guide\n```sh\n# Comment\n```\n";

/// The findings, without their remedies, after `file` is added to a sound manual.
fn findings_with(file: &str, text: &str) -> Vec<String> {
    let root = tempfile::tempdir().unwrap();
    let sound = [(INDEX, "[guide](GUIDE.md)"), ("docs/GUIDE.md", GUIDE), ("docs/a.png", "")];
    for (file, text) in sound.into_iter().chain([(file, text)]) {
        let path = root.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let found = findings(root.path()).unwrap();
    found.iter().map(|found| found.to_string().rsplit_once(": ").unwrap().0.to_owned()).collect()
}

#[test]
fn the_manual_of_this_checkout_is_sound() {
    let root = crate::process::workspace_root();
    let found: Vec<_> = findings(&root).unwrap().iter().map(Finding::to_string).collect();
    assert!(found.is_empty(), "{}", found.join("\n"));
    crate::drawings::check(&root).unwrap();
}

#[test]
fn working_links_and_other_sites_pass() {
    let text = "\u{feff}# Top\r\n[a](#top) [b](./../docs/GUIDE.md#edit-a_btoml)\r\n\
                ![c](../docs/a.png) <someone@example.org>\r\n\
                [d](../docs/GUIDE.md#guide-1) `[e](GONE.md)` [f](https://example.org/GONE.md)";
    assert_eq!(findings_with("fuzz/README.md", text), [""; 0]);
}

#[test]
fn broken_links_pictures_and_anchors_are_found() {
    for (text, problem) in [
        ("[two\nlines](GUIDE.md)", "GUIDE.md does not exist"),
        ("[a][b]\n\n[b]: docs/GONE.md", "docs/GONE.md does not exist"),
        ("![a](docs/b.png)", "docs/b.png does not exist"),
        ("<img width=\"9\" src=\"docs/b.png\">", "docs/b.png does not exist"),
        ("[a](#guide)", "README.md has no section #guide"),
        ("[a](docs/GUIDE.md#comment)", "docs/GUIDE.md has no section #comment"),
    ] {
        let found = findings_with(README, &format!("# Top\n{text}"));
        assert_eq!(found, [format!("README.md:2: {problem}")]);
    }
}

#[test]
fn citations_need_their_page_and_section() {
    for text in [
        "# See\n# /usr/share/doc/cinderblock/docs/GUIDE.md#lost-majority.",
        "//! \"Lost\n//! majority\" of `docs/GUIDE.md`",
        "\"see \\\"Lost majority\\\" in \\\n    GUIDE.md\"",
    ] {
        assert_eq!(findings_with("deploy/a", text), [""; 0]);
        let found = findings_with("deploy/a", &text.replace("majority", "disk"));
        assert_eq!(found, ["deploy/a:2: docs/GUIDE.md has no section #lost-disk"]);
        let found = findings_with("deploy/a", &text.replace("GUIDE", "GONE"));
        assert!(found[0].ends_with("GONE.md does not exist"), "{found:?}");
    }
    let no_pages = "doc/proto.md, *.md, SUMS.md5, https://example.org/docs/GONE.md";
    assert_eq!(findings_with("deploy/a", no_pages), [""; 0]);
}

#[test]
fn the_index_lists_each_page() {
    let found = findings_with("docs/internals/NEW.md", "");
    assert_eq!(found, ["docs/internals/NEW.md:1: the index lacks this page"]);
}

#[test]
fn the_readme_stays_short() {
    assert_eq!(findings_with(README, &"a\n".repeat(80)), [""; 0]);
    assert_eq!(findings_with(README, &"a\n".repeat(81)), ["README.md:81: 81 lines, over 80"]);
}
