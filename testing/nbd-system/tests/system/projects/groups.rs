//! A project reaches only those snapshot groups of which it manages all volumes.

use nbd_testkit::{name_in_shard, wait_until};
use serde_json::{Value, json};

use super::Site;

#[test]
fn a_group_needs_all_of_its_volumes_and_no_quota() {
    let site = Site::start();
    let quota = || site.send("root", "PATCH", "/api/v1/projects/shop", r#"{"quota": 2097152}"#);
    wait_until("the format level", || quota().status == 200);
    let [data, log] = [0, 1].map(|shard| name_in_shard("shop/db", shard, 2));
    for volume in [data.as_str(), &log, "billing/db"] {
        site.run("root", &format!("volume create {volume} --size 1MiB --label app=db"));
    }
    site.exits("shop", "volume create shop/more --size 1MiB", 3);
    site.exits("shop", &format!("snapshot group s {data} billing/db"), 2);
    site.exits("viewer", &format!("snapshot group s {data}"), 5);
    let [own, mixed] = ["shop", "root"].map(|token| {
        let line = format!("snapshot group {token} --selector app=db --key same --output json");
        serde_json::from_str::<Value>(&site.run(token, &line)).unwrap()
    });
    assert_eq!(json!([own["volume_count"], mixed["volume_count"]]), json!([2, 3]));
    assert_eq!(site.get("shop", "/snapshot-groups").json()["items"], json!([own]));
    assert_eq!(site.get("billing", "/snapshot-groups").json()["items"], json!([]));

    let list = format!("snapshot list --group {}", mixed["id"].as_str().unwrap());
    let shown = site.run("shop", &list);
    assert!(shown.contains(&data) && !shown.contains("billing"), "{shown}");
    assert!(shown.contains("does not manage"), "{shown}");
    site.exits("billing", &format!("snapshot list --group {}", own["id"].as_str().unwrap()), 2);

    let status = |token, method, group: &Value| {
        let path = format!("/api/v1/snapshot-groups/{}", group["id"].as_str().unwrap());
        site.send(token, method, &path, "").status
    };
    for method in ["GET", "DELETE"] {
        assert_eq!([status("billing", method, &own), status("shop", method, &mixed)], [404, 404]);
    }
    assert_eq!(status("shop", "DELETE", &own), 204);
    assert_eq!(site.get("viewer", "/snapshot-groups").json()["items"], json!([mixed]));
}
