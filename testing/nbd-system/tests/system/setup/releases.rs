//! `nbdctl ca adopt` in a cluster that comes from the last release without the CA's record.

mod long {
    use std::fs;

    use nbd_ca::{Role, Validity};
    use nbd_system::upgrade::Release;
    use nbd_testkit::{Cluster, binary, require_tools, tools, wait_until};
    use nbd_tls::Tls;

    use crate::tls::https::{NODE, flag, nbdctl_with, strict_ca};
    use crate::up::support::exits;

    #[test]
    fn adoption_needs_the_format_level_and_an_old_load_balancer_confirms_no_revocation() {
        require_tools!["zstd"];
        let release = Release::named("a80df317");
        let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let (root, ca) = (tempfile::tempdir().unwrap(), strict_ca());
        let old = |name: &str| {
            let program = root.path().join(name);
            release.unpack_program(&program);
            program
        };
        let admin = ca.issue(Role::Admin, "ops", Validity::default());
        let web = ca.issue(Role::Client, "web", Validity::default());
        let mut cluster = Cluster::builder()
            .name("demo")
            .shards(&[&[NODE]])
            .argument("--log-segment-bytes=4MiB")
            .argument(&flag("tls", &ca.directory(NODE)))
            .prepare();
        cluster.at_mut(0).set_program(old("nbd-replica"));
        cluster.at_mut(0).start();
        let control = cluster
            .control_with(&[&flag("tls", &ca.control()), &flag("ca", ca.authority().path())]);
        let run = |words: &[&str], code| exits(nbdctl_with(&control, &admin).args(words), code).1;
        let wait_for_output = |words: &[&str], text: &str| {
            wait_until(&words.join(" "), || {
                let output = nbdctl_with(&control, &admin).args(words).output().unwrap();
                output.status.success() && String::from_utf8_lossy(&output.stdout).contains(text)
            });
        };
        wait_for_output(&["cluster", "upgrade", "--check"], "level is 6");
        wait_for_output(&["cluster", "plan"], "");
        run(&["volume", "create", "vol1", "--size=1MiB"], 0);
        let adopt = ["ca", "adopt", &flag("dir", ca.authority().path())];
        run(&adopt, 3);

        cluster.at_mut(0).terminate();
        cluster.at_mut(0).set_program(binary("nbd-replica"));
        cluster.at_mut(0).start();
        wait_for_output(&["cluster", "upgrade", "--check"], "level is 6. Run");
        let errors = run(&adopt, 3);
        assert!(errors.contains("format level 7"), "{errors}");
        assert!(!ca.authority().is_shared().unwrap());
        run(&["cluster", "upgrade"], 0);

        // As on another machine, no other process writes the files of this load balancer.
        for file in fs::read_dir(ca.balancer()).unwrap().flatten() {
            fs::copy(file.path(), root.path().join(file.file_name())).unwrap();
        }
        let mut balancer = cluster.prepare_balancer(&[&flag("tls", root.path()), "--name=earlier"]);
        balancer.set_program(old("nbd-lb"));
        balancer.start();
        let [as_admin, as_web] =
            [&admin, &web].map(|dir| balancer.target().with_tls(Tls::open_client(dir).unwrap()));
        wait_for_output(&["balancer", "list"], "earlier");
        assert!(run(&adopt, 3).contains("load balancer earlier runs an earlier release"));
        balancer.kill_9();
        wait_for_output(&adopt, "");
        balancer.start();
        let mut connection = as_admin.connect("vol1").unwrap();
        wait_for_output(&["balancer", "list"], " up");
        let errors = run(&["ca", "revoke", "web"], 4);
        assert!(errors.contains("not confirmed by") && errors.contains("earlier"), "{errors}");
        connection.write(0, &[7; 512]).unwrap();
        assert_eq!(as_admin.connect("vol1@ro").unwrap().read(0, 512).unwrap(), [7; 512]);

        balancer.kill_9();
        balancer.set_program(binary("nbd-lb"));
        balancer.start();
        wait_for_output(&["ca", "revoke", "web"], "");
        assert!(as_admin.connect("vol1@ro").is_ok() && as_web.connect("vol1@ro").is_err());
    }
}
