//! The manual agrees with the programs and the alerts.

use std::collections::BTreeSet;
use std::fs;

use nbd_system::operations::tutorial::{self, Setting};
use nbd_testkit::{binary, checkout, require_tools, tools, without_settings};

const GENERATED: &str = "<!-- The rest of this page is generated from --help. -->\n";

/// Each service, with the words after `nbdctl` that start it.
const SERVICES: [(&str, &str); 9] = [
    ("nbd-replica", "service nbd-replica"),
    ("nbd-lb", "service nbd-lb"),
    ("nbd-control", "service nbd-control"),
    ("nbd-attach", "service nbd-attach"),
    ("nbd-socket", "service nbd-socket"),
    ("nbd-csi", "service nbd-csi"),
    ("nbd-docker", "service nbd-docker"),
    ("nbd-kube", "service nbd-kube"),
    ("nbd-balance", "balance"),
];

#[test]
fn the_commands_of_the_readme_work() {
    require_tools!("nbdinfo");
    follow("README.md", Setting::Checkout);
}

#[test]
fn the_first_steps_print_what_the_page_shows() {
    require_tools!("nbdcopy");
    follow("docs/START.md", Setting::Installed);
}

#[test]
fn each_block_of_a_procedure_has_a_scenario() {
    nbd_system::operations::check_page().unwrap();
}

#[test]
fn each_alert_has_a_row_with_a_remedy() {
    let (rules, page) = (read("deploy/prometheus/alerts.yml"), read("docs/TROUBLESHOOTING.md"));
    let alerts: BTreeSet<_> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let first_cells = page.lines().filter_map(|line| line.split('|').nth(1));
    let names = first_cells.flat_map(|cell| cell.split('`'));
    let rows: BTreeSet<_> = names.filter(|name| name.starts_with("Cinderblock")).collect();
    assert!(!alerts.is_empty());
    let unmatched: Vec<_> = alerts.symmetric_difference(&rows).collect();
    assert!(unmatched.is_empty(), "only in alerts.yml or in TROUBLESHOOTING.md: {unmatched:?}");
}

#[test]
fn the_tables_of_flags_equal_the_help() {
    const PAGE: &str = "docs/CONFIGURATION.md";
    let page = read(PAGE);
    let (prose, tables) = page.split_once(GENERATED).unwrap();
    let expected = SERVICES.map(|(name, words)| table_of_flags(name, words)).concat();
    if std::env::var_os("CINDERBLOCK_BLESS").is_some() {
        return fs::write(checkout().join(PAGE), [prose, GENERATED, &expected].concat()).unwrap();
    }
    assert_eq!(tables, expected, "CINDERBLOCK_BLESS=1 updates {PAGE}");
}

fn follow(page: &str, setting: Setting) {
    if !tutorial::can_run() {
        return tools::skip(file!(), "needs ip, unshare and user namespaces");
    }
    tutorial::follow(page, setting, &binary("nbdctl")).unwrap();
}

fn read(path: &str) -> String {
    fs::read_to_string(checkout().join(path)).unwrap()
}

fn table_of_flags(service: &str, words: &str) -> String {
    let mut command = without_settings(binary("nbdctl"));
    let output = command.args(words.split(' ')).arg("--help").output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    // Only --help and --version have a short form, which starts in another column.
    let flags = help.split("\n      --").skip(1);
    let rows: String = flags.map(row_of_flag).collect();
    assert!(!rows.is_empty(), "{service} has no flags: {help}");
    let head = "| flag | variable | default | meaning |\n| --- | --- | --- | --- |";
    format!("\n### {service}\n\n{head}\n{rows}")
}

/// `help` starts with the name of the flag. Its description follows, indented by ten spaces.
fn row_of_flag(help: &str) -> String {
    let (flag, rest) = help.split_once('\n').unwrap();
    let lines = rest.lines().take_while(|line| line.is_empty() || line.starts_with("          "));
    let lines: Vec<_> = lines.map(str::trim).collect();
    let note = |prefix: &str| {
        let value =
            lines.iter().find_map(|line| line.strip_prefix(prefix)?.split(['=', ']']).next());
        value.map(|value| format!("`{value}`")).unwrap_or_default()
    };
    let meaning = lines.split(|line| line.is_empty()).next().unwrap().join(" ");
    let cells = [format!("`--{flag}`"), note("[env: "), note("[default: "), meaning];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}
