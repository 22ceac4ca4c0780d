//! A healthy cluster is silent, and each real problem reaches a person once.

mod long {
    use std::io::Write as _;
    use std::path::Path;
    use std::process::Stdio;
    use std::time::Duration;
    use std::{fs, thread};

    use jiff::{SignedDuration, Timestamp};
    use nbd_system::receivers::{Answer, Webhook};
    use nbd_testkit::{noise, require_tools, wait_for, wait_until};
    use serde_json::Value;

    use crate::setup::clock::Clock;
    use crate::setup::support::{Machine, Member as _, install};

    /// Longer than a problem needs to reach a receiver, without and with [`SHORT_DELAY`].
    const ALARM_TIME: Duration = Duration::from_secs(45);
    const SHORT_ALARM_TIME: Duration = Duration::from_secs(8);
    const SHORT_DELAY: (&str, &str) = ("NBD_TRIAL_NOTIFY_SECONDS", "4");

    /// Three machines with the repository `offsite`, the volume `db` and the receiver `ops`.
    fn cluster(root: &Path, prepare: impl Fn(&mut Machine)) -> ([Machine; 3], Webhook) {
        let mut machines = ["a", "b", "c"].map(|name| Machine::new(root, name));
        machines.iter_mut().for_each(prepare);
        let [a, b, c] = &mut machines;
        a.start_with(&["init", "prod"]);
        b.start_with(&["join", &a.token()]);
        c.start_with(&["join", &a.token()]);
        a.wait_for_three_copies();
        wait_until_well(a);
        let (root, webhook) = (root.display(), Webhook::start().unwrap());
        a.line(&format!("repo add offsite {root}/repo --key-file {root}/key"));
        a.line(&format!("notify add ops {}", webhook.url("/ops")));
        a.line("volume create db --size 3MiB --label tier=gold");
        (machines, webhook)
    }

    fn wait_until_well(machine: &Machine) {
        wait_for("health without warnings", || {
            let output = machine.nbdctl(&["health", "--strict"]).output().unwrap();
            output.status.success().then_some(()).ok_or_else(|| format!("{output:?}"))
        });
    }

    /// Waits until each job has made up the runs that the jump to `day` has skipped.
    fn wait_for_jobs(machine: &Machine, day: u32) {
        let today = Timestamp::now() + SignedDuration::from_hours(i64::from(day) * 24 - 1);
        let has_run = |job: &Value| {
            let started = job["last_run"]["started"].as_str().and_then(|it| it.parse().ok());
            started.is_some_and(|started: Timestamp| started > today)
        };
        wait_for("the runs of the day", || {
            let output = machine.nbdctl(&["job", "list", "--json"]).output().unwrap();
            let jobs: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let is_done = !jobs.is_empty() && jobs.iter().all(has_run);
            is_done.then_some(()).ok_or_else(|| format!("{output:?}"))
        });
    }

    /// An import and two jobs on one volume, each for longer than the alarm time.
    fn work_slowly(machine: &Machine, image: &str) {
        machine.line(&format!("import {image} db --overwrite"));
        machine.line("job set nightly --limit-rate 64KiB");
        machine.line("job run nightly");
        machine.line("job run hourly");
        machine.line("volume create slow --size 8MiB");
        let mut import = machine.nbdctl(&["import", "-", "slow", "--overwrite"]);
        let mut child = import.stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(&noise(1, 3 << 20)).unwrap();
        thread::sleep(ALARM_TIME);
        // Waiting closes the input.
        assert!(child.wait().unwrap().success());
        wait_until("the end of the work", || machine.json(&["operation", "list"])[0].is_null());
        machine.line("job set nightly --limit-rate 1GiB");
    }

    #[test]
    fn a_month_of_healthy_work_sends_no_message() {
        require_tools!["faketime"];
        let root = tempfile::tempdir().unwrap();
        let (clock, image) = (Clock::new(root.path()), root.path().join("image"));
        let program = root.path().join("nbdctl");
        install(&program);
        let ([a, mut b, mut c], webhook) =
            cluster(root.path(), |it| it.program = Some(program.clone()));
        let d = Machine::join(root.path(), "d", &a.token());
        a.line("job add nightly --repo offsite --at 02:00 --keep daily:7");
        a.line("job add hourly --repo offsite --every 1h --label tier=gold --keep last:3");
        for day in 1..=30 {
            clock.set_day(day);
            wait_for_jobs(&a, day);
            fs::write(&image, noise(day.into(), 3 << 20)).unwrap();
            let image = image.to_str().unwrap();
            match day {
                2 | 16 => _ = a.line(&format!("import {image} db --overwrite")),
                4 => _ = a.line("volume restore db --repo offsite --as drill --wait"),
                6 => _ = a.line("volume restore db --repo offsite --overwrite --wait"),
                8 => _ = a.line("volume rm drill --with-snapshots --force --yes"),
                10 => _ = a.line("backup offsite db"),
                12 => {
                    b.stop();
                    b.start();
                }
                14 => {
                    c.kill();
                    c.start();
                }
                18 => {
                    install(&program);
                    a.line("cluster restart --yes");
                    a.line("cluster upgrade");
                }
                // The removed machine keeps running.
                20 => _ = a.line(&format!("node remove {} --wait", d.name)),
                22 => work_slowly(&a, image),
                _ => {}
            }
            wait_until_well(&a);
            let messages = webhook.inbox.all();
            assert!(messages.is_empty(), "day {day}: {messages:#?}");
        }
    }

    /// The person who gets the messages.
    struct Person<'a> {
        webhook: &'a Webhook,
        machine: &'a Machine,
        alarm_time: Duration,
    }

    impl Person<'_> {
        /// Waits for exactly one message. Returns its problem of this kind and state.
        #[track_caller]
        fn hears(&self, kind: &str, state: &str) -> Value {
            self.webhook.inbox.wait_for("");
            thread::sleep(self.alarm_time);
            let messages = self.webhook.inbox.take();
            assert_eq!(messages.len(), 1, "{kind}: {messages:#?}");
            let message = messages[0].json();
            let mut problems = message["problems"].as_array().unwrap().iter();
            let found = problems.find(|it| it["kind"] == kind && it["state"] == state);
            found.unwrap_or_else(|| panic!("no {kind} is {state} in {message:#}")).clone()
        }

        /// Expects the news of a problem that names `subject`. Returns its advice.
        #[track_caller]
        fn is_told(&self, kind: &str, subject: &str) -> String {
            let problem = self.hears(kind, "new");
            assert!(problem["message"].as_str().unwrap().contains(subject), "{problem:#}");
            problem["advice"].as_str().unwrap().to_owned()
        }

        /// Types the command of `advice` that has these words.
        #[track_caller]
        fn follows(&self, advice: &str, words: &str) {
            let commands = advice.split('`').filter_map(|it| it.strip_prefix("nbdctl "));
            let command = commands.into_iter().find(|it| it.contains(words));
            self.machine.line(command.unwrap_or_else(|| panic!("no {words:?} in {advice}")));
        }
    }

    #[test]
    fn each_problem_beside_another_gives_one_message_whose_advice_ends_it() {
        let root = tempfile::tempdir().unwrap();
        let ([a, _b, _c], webhook) = cluster(root.path(), |it| it.variables.push(SHORT_DELAY));
        let person = Person { webhook: &webhook, machine: &a, alarm_time: SHORT_ALARM_TIME };
        a.line("volume create log --size 1MiB --label tier=gold");
        a.line("job add nightly --repo offsite --every 7d --label tier=gold");
        a.line("job run nightly --wait");

        // The problems of `retired` stay open to the end.
        for (copy, second, words, flag) in [
            ("mirror", "orders", "remove the label ", "--unlabel"),
            ("backup", "mail", "set the label ", "--label"),
        ] {
            let (kind, label) = (format!("{copy}_overdue"), format!("cinderblock/last-{copy}"));
            let create = |name: &str| {
                a.line(&format!(
                    "volume create {name} --size 1MiB -l {label}=2020-01-01T00:00:00Z"
                ));
                person.is_told(&kind, name)
            };
            create(&format!("retired-{copy}"));
            let advice = create(second);
            let (_, advised) = advice.split_once(words).unwrap();
            a.line(&format!("volume set {second} {flag} {advised}"));
            let health = || a.json(&["health"])["warnings"].to_string();
            wait_until("the end of the warning", || !health().contains(second));
            // The problem of `retired` continues, so there is no news.
            thread::sleep(SHORT_ALARM_TIME);
            assert!(webhook.inbox.all().is_empty(), "{:#?}", webhook.inbox.all());
        }

        let describe = |text: &str| a.run(&["volume", "set", "log", "--description", text]);
        describe("Do not use: nbdctl restore is still writing image 1");
        assert!(!a.can(&["job", "run", "nightly", "--wait"]));
        let advice = person.is_told("job_failing", "nightly");
        describe("logs");
        person.follows(&advice, "job run");
        person.hears("job_failing", "ended");

        a.line("volume set db --unlabel tier");
        a.line("job run nightly --wait");
        person.follows(&person.is_told("volume_left_job", "db"), "no-backup");
        person.hears("volume_left_job", "ended");

        a.line("volume create half --size 8MiB");
        let mut import = a.nbdctl(&["import", "-", "half", "--overwrite"]);
        let mut child = import.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(&noise(1, 3 << 20)).unwrap();
        wait_until("the fill", || a.json(&["volume", "show", "half"])["fill"].is_object());
        child.kill().unwrap();
        child.wait().unwrap();
        person.follows(&person.is_told("volume_unfinished", "half"), "volume release");
        person.hears("volume_unfinished", "ended");

        let monitor = Webhook::start().unwrap();
        monitor.answer(Answer::Status(404));
        a.line(&format!("notify add alive {} --heartbeat 2s", monitor.url("/")));
        let advice = person.is_told("receiver_failing", "alive");
        monitor.answer(Answer::Status(200));
        person.follows(&advice, "notify test");
        person.hears("receiver_failing", "ended");
    }

    /// A load balancer counts as silent only after 5 s, so this needs the usual delay.
    #[test]
    fn a_lost_machine_beside_another_problem_gives_one_message() {
        let root = tempfile::tempdir().unwrap();
        let ([a, _b, mut c], webhook) = cluster(root.path(), |_| {});
        let person = Person { webhook: &webhook, machine: &a, alarm_time: ALARM_TIME };
        a.line("volume set db --label cinderblock/last-mirror=2020-01-01T00:00:00Z");
        person.is_told("mirror_overdue", "db");

        c.kill();
        let advice = person.is_told("node_down", "c");
        assert!(advice.contains("start"), "{advice}");
        c.start();
        person.hears("node_down", "ended");
    }
}
