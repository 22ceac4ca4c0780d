//! The guest as a client from `nbdctl join`. `scenarios/enrolled.sh` has the checks.

use std::fs;

use nbd_testkit::binary;

use crate::kernel::long::{rig, run_guest, scenario_file, scripts};
use crate::setup::support::{Machine, Member as _};

#[test]
fn a_device_learns_new_machines_and_outlasts_the_first() {
    let Some(rig) = rig() else { return };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let mut a = Machine::init(root, "a");
    let [mut b, mut c] = ["b", "c"].map(|name| Machine::new(root, name));
    a.run(&["volume", "create", "vol1", "--size=128MiB"]);
    let (script, forwarder) = (root.join("scenario"), scenario_file("forward.py"));
    fs::write(&script, scripts(&["common.sh", "enrolled.sh"])).unwrap();
    let mut flags = vec![
        "--mem=1536".to_owned(),
        format!("--file={}:nbdctl", binary("nbdctl").display()),
        format!("--file={}", forwarder.display()),
        format!("--set=TOKEN={}", a.invite(&["client", "guest"])),
    ];
    for (number, machine) in [&a, &b, &c].into_iter().enumerate() {
        flags.push(format!("--set=PORT{number}={}", machine.nbd));
        flags.push(format!("--set=API_PORT{number}={}", machine.api));
    }
    let output = run_guest(rig, script.to_str().unwrap(), &flags, |mark| match mark {
        "join-machines" => {
            b.start_with(&["join", &a.token()]);
            c.start_with(&["join", &a.token()]);
            a.wait_for_three_copies();
        }
        "kill-first" => a.kill(),
        _ => panic!("unknown mark {mark}"),
    });
    println!("{output}");
}
