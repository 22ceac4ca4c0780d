//! The NBD address and the paths in `nbdctl.toml`.

use std::fs;

use tempfile::TempDir;

use crate::up::managed::succeeds;
use crate::up::support::{Up, exits};

#[test]
fn the_file_has_nbd_addresses_and_paths_in_the_home_directory() {
    let (directory, home) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let up = Up::start(directory.path(), &["--replicas=1"]);
    succeeds(&up, "volume create v --size 1M");
    fs::write(home.path().join("token"), "secret").unwrap();
    let run = |config: &str, words: &[&str], code| {
        fs::write(home.path().join("nbdctl.toml"), config).unwrap();
        let mut command = up.nbdctl(words);
        let (output, errors) =
            exits(command.arg("--config=~/nbdctl.toml").env("HOME", home.path()), code);
        String::from_utf8(output).unwrap() + &errors
    };
    let config = &format!("token_file = '~/token'\nnbd = '127.0.0.1:{}, [::1]'\n", up.nbd);
    assert!(run(config, &["export", "v", "-"], 0).starts_with(&"\0".repeat(1 << 20)));
    let print = ["attach", "v", "--print"];
    assert!(run(config, &print, 0).contains(&format!("127.0.0.1 {}", up.nbd)));
    let chosen = run(config, &["attach", "v", "--print", "--nbd=127.0.0.2"], 0);
    assert!(chosen.contains("127.0.0.2 10809"), "{chosen}");

    assert!(run("nbd = ''", &print, 64).contains("`nbd` in"));
    let other = format!("{config}server = '127.0.0.1:1'");
    assert!(run(&other, &print, 64).contains("another server"));
    assert!(run("tls = '~/pki'", &print, 64).contains(home.path().join("pki").to_str().unwrap()));
}
