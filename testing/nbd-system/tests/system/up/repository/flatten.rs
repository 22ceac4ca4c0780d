//! A flatten changes no byte, so it must not enlarge a backup.

use nbd_testkit::{noise, wait_until};
use serde_json::Value;

use super::{CHUNK, start};

#[test]
fn backups_stay_small_after_a_rollback_to_their_base() {
    // The comparison of this many chunks needs several pages.
    let site = start(&noise(1, 160 * CHUNK));
    site.run("volume create filler --size=1MiB");
    let base = site.report("backup r db")["snapshot"].clone();
    site.run(&format!("volume rollback db {} --discard-current", base.as_str().unwrap()));
    let change_and_back_up = |chunk: usize| {
        let mut client = site.up.connect("db");
        client.write((chunk * CHUNK) as u64, &[7; 512]).unwrap();
        client.disconnect().unwrap();
        let report = site.report("backup r db");
        assert_eq!(report["read_bytes"], CHUNK, "{report}");
        assert!(report["sent_bytes"].as_u64().unwrap() < 2 * CHUNK as u64, "{report}");
        site.assert_newest_backup(&site.content("db"));
    };
    // This backup deletes the volume's parent, which starts the flatten.
    change_and_back_up(3);
    wait_until("the end of the flatten", || {
        let shown: Value = serde_json::from_slice(&site.run("volume show db -J")).unwrap();
        shown["parent"].is_null()
    });
    // The log cannot hold this much, so a checkpoint has stored the copies afterwards.
    let (mut filler, data) = (site.up.connect("filler"), noise(2, 1 << 20));
    (0..40).for_each(|_| filler.write(0, &data).unwrap());
    change_and_back_up(140);
    change_and_back_up(5);
}
