//! The console's forms for backups, notifications and quotas, and what projects see of them.

use std::fs;

use nbd_system::receivers::{ANSWER_BODY, Answer, Webhook};
use nbd_testkit::http::Response;
use nbd_testkit::wait_until;

use super::Site;

/// Paths lie below `/console`.
impl Site {
    #[track_caller]
    fn page(&self, token: &str, path: &str) -> String {
        let answer = self.send(token, "GET", &format!("/console{path}"), "");
        assert_eq!(answer.status, 200, "{path}: {}", answer.body);
        answer.body.replace('\u{a0}', " ")
    }

    fn submit(&self, token: &str, path: &str, fields: &str) -> Response {
        let bearer = format!("Bearer {token}");
        let form = ("content-type", "application/x-www-form-urlencoded");
        let headers = [("Authorization", bearer.as_str()), form];
        self.control.send("POST", &format!("/console{path}"), &headers, fields)
    }

    /// Submits a form that must succeed. Returns the path of the result.
    #[track_caller]
    fn accept(&self, token: &str, path: &str, fields: &str) -> String {
        let answer = self.submit(token, path, fields);
        assert_eq!(answer.status, 303, "{path}: {}", answer.body);
        answer.header("location").unwrap().trim_start_matches("/console").to_owned()
    }
}

/// A new cluster needs a moment to reach the format level that these forms need.
fn start() -> Site {
    let site = Site::start();
    let set = || site.submit("root", "/projects/quota", "name=lab&quota=1GiB");
    wait_until("the format level", || set().status == 303);
    site
}

fn encoded(text: &str) -> String {
    Vec::from_iter(text.bytes().map(|byte| format!("%{byte:02x}"))).concat()
}

#[track_caller]
fn check(page: &str, present: &[&str], absent: &[&str]) {
    present.iter().for_each(|text| assert!(page.contains(text), "{text} is missing: {page}"));
    absent.iter().for_each(|text| assert!(!page.contains(text), "{text} is shown: {page}"));
}

#[test]
fn forms_manage_receivers_and_quotas_and_show_no_url() {
    let (site, hook) = (start(), Webhook::start().unwrap());
    let fields = format!("name=ops&format=&to=&url={}", encoded(&hook.url("/sesame")));
    let refused =
        site.submit("root", "/notifications/add", &format!("{fields}&heartbeat_seconds=x"));
    check(&refused.body, &["aria-invalid", "Enter it again", "notify add ops URL"], &["sesame"]);
    assert_eq!(site.submit("shop", "/notifications/add", &fields).status, 403);
    site.accept("root", "/notifications/add", &fields);
    site.accept("root", "/notifications/test?name=ops", "");
    assert!(hook.inbox.all()[0].target.contains("/sesame"));
    wait_until("the delivery", || site.page("viewer", "/notifications").contains("Delivered"));
    hook.answer(Answer::Status(500));
    let failed = site.submit("root", "/notifications/test?name=ops", "");
    check(&failed.body, &["id=\"failure\"", "500", ANSWER_BODY], &["sesame"]);
    check(&site.page("viewer", "/notifications"), &["500"], &["sesame", ANSWER_BODY]);
    let result = |path: &str, fields: &str| site.page("root", &site.accept("root", path, fields));
    check(&result("/notifications/pause", "seconds=2h"), &["End the pause"], &["sesame"]);
    check(&result("/notifications/pause", "seconds=0s"), &[], &["End the pause"]);
    check(&result("/notifications/remove?name=ops", ""), &["tells nobody"], &[]);
    wait_until("the audit line", || {
        site.control.stderr().contains("/console/notifications/remove")
    });
    check(&(site.control.stderr() + &site.page("root", "/events")), &[], &["sesame"]);

    site.run("shop", "volume create shop/db");
    site.run("billing", "volume create billing/db");
    site.accept("root", "/projects/quota", "name=shop&quota=1MiB&max_volumes=1");
    check(&site.page("shop", "/projects"), &["4 KiB of 1 MiB", "reached"], &["billing", "/quota"]);
    let lift = "name=shop&quota=&max_volumes=none";
    assert_eq!(site.submit("shop", "/projects/quota", lift).status, 403);
    check(&result("/projects/quota", lift), &["of 1 MiB", "billing"], &["reached"]);
}

mod long {
    use super::*;

    /// The first link of `page` that contains `part`.
    #[track_caller]
    fn link(page: &str, part: &str) -> String {
        let link = page.split('"').find(|it| it.contains(part)).unwrap();
        link.trim_start_matches("/console").replace("&#38;", "&")
    }

    #[test]
    fn forms_create_a_repository_change_a_job_and_replace_a_volume() {
        let site = start();
        site.attach("web", "shop/db").unwrap().write(0, b"orders").unwrap();
        let (dir, key) = (site.cluster.directory().join("repo"), "5a".repeat(32));
        let fields = format!("name=disk&location={}&key_file={key}&create=true", dir.display());
        site.accept("root", "/backups/repositories/add", &fields);
        let job = "name=nightly&repository=disk&at=02:00&keep=daily:2&limit_rate=1MiB";
        site.accept("root", "/backups/jobs/add", job);
        let form = link(&site.page("root", "/backups"), "/jobs/edit?");
        check(&site.page("root", &form), &["value=\"02:00\"", "value=\"daily:2\""], &[]);
        let changed = "repository=disk&at=&every_seconds=24h&keep=daily:5&limit_rate=";
        assert_eq!(site.submit("shop", &form, changed).status, 403);
        site.accept("root", &form, changed);
        let job = site.send("root", "GET", "/api/v1/jobs/nightly", "").body;
        check(&job, &["daily:5", "86400"], &["02:00", "1048576"]);

        let backups = || site.page("root", "/backups/show?name=shop/db");
        let form = link(&backups(), "/backups/now?");
        assert_eq!(site.submit("shop", &form, "repository=disk").status, 403);
        let backup = site.accept("root", &form, "repository=disk");
        wait_until("the backup", || site.page("root", &backup).contains(">Done<"));
        site.attach("web", "shop/db").unwrap().write(0, b"broken").unwrap();
        let form = link(&backups(), "/backups/overwrite?");
        assert_eq!(site.submit("billing", &form, "").status, 403);
        let restore = site.accept("shop", &form, "");
        wait_until("the restore", || site.page("shop", &restore).contains(">Done<"));
        assert_eq!(site.attach("web", "shop/db").unwrap().read(0, 6).unwrap(), b"orders");
    }

    #[test]
    fn forms_back_up_and_a_project_restores_only_its_own_deleted_volume() {
        let site = start();
        let [dir, file] = ["repo", "repo.key"].map(|name| site.cluster.directory().join(name));
        site.run("root", &format!("repo init {} --key-file {}", dir.display(), file.display()));
        site.attach("web", "shop/db").unwrap().write(0, b"orders").unwrap();
        let key = fs::read_to_string(file).unwrap();
        let secret = key.split_whitespace().max_by_key(|word| word.len()).unwrap();
        let add = "/backups/repositories/add";
        let fields = format!("name=disk&location={}&key_file={}", dir.display(), encoded(&key));
        let refused = site.submit("root", add, &format!("{fields}&variables=sesame"));
        check(&refused.body, &["Line 1 needs ="], &[secret, "sesame"]);
        assert_eq!(site.submit("shop", add, &fields).status, 403);
        site.accept("root", add, &fields);
        check(&site.page("shop", "/backups"), &[">never<"], &[]);

        let job = "name=nightly&repository=disk&at=&every_seconds=24h&keep=daily:2";
        site.accept("root", "/backups/jobs/add", job);
        assert_eq!(site.submit("shop", "/backups/jobs/run?name=nightly", "").status, 403);
        let run = site.accept("root", "/backups/jobs/run?name=nightly", "");
        wait_until("the run", || site.page("root", &run).contains(">Done<"));
        check(&site.page("viewer", "/backups"), &["Succeeded", "ago, in disk"], &[secret]);
        site.accept("root", "/backups/jobs/remove?name=nightly", "");
        site.run("shop", "volume rm shop/db --with-snapshots --force --yes");
        check(&site.page("shop", "/backups"), &["Deleted or renamed"], &[dir.to_str().unwrap()]);

        let form = link(&site.page("shop", "/backups/show?name=shop/db"), "/backups/restore?");
        check(&site.page("billing", "/backups/show?name=shop/db"), &[], &["/restore"]);
        assert_eq!(site.submit("billing", &form, "new_name=billing/db").status, 404);
        assert_eq!(site.submit("shop", &form, "new_name=billing/db").status, 403);
        let restore = site.accept("shop", &form, "new_name=shop/again");
        wait_until("the restore", || site.page("shop", &restore).contains("Show the volume"));
        assert_eq!(site.attach("web", "shop/again").unwrap().read(0, 6).unwrap(), b"orders");
        check(&site.page("billing", "/backups"), &[], &["shop"]);

        fs::rename(&dir, dir.with_extension("away")).unwrap();
        let lacking = "lacks the backups in disk";
        check(&site.page("root", "/backups"), &[lacking, ">unknown<"], &[">never<"]);
        let headers = [("Authorization", "Bearer root"), ("cinderblock-refresh", "1")];
        let refreshed = site.control.send("GET", "/console/backups", &headers, "");
        check(&refreshed.body, &["Repositories"], &[lacking]);
        site.accept("root", "/backups/repositories/remove?name=disk", "");
        check(&site.control.stderr(), &[add], &[secret, "sesame"]);
    }
}
