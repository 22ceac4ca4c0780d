//! One machine: namespaces with systemd as their first process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use super::loop_disk::LoopDisk;
use super::{PATH, package, wait_until};

/// No command of a procedure takes this long, even on busy processors.
const COMMAND_MAX: &str = "120";

/// What the installation of the package does.
pub(super) const INSTALL: &str = "sh /usr/share/cinderblock/postinst configure";

/// Leaves only `/usr/bin/nbdctl` of the package, and gives the machine its own `/usr/local`.
pub(super) const HIDE_PACKAGE: &str = "mkdir -p /disks/local/{bin,lib} /disks/units
    cp /usr/lib/systemd/system/* /disks/units; rm /disks/units/nbd-*
    tee -a /etc/mount-disks <<END | sh -e
mount --bind /disks/local /usr/local
mount --bind /disks/units /usr/lib/systemd/system
END
    systemctl daemon-reload";

/// Small log segments spare the disk of the host. With a capacity, placement and health do not
/// depend on how full that disk is.
const SMALL_NODE: &str = "mkdir -p /etc/cinderblock
    echo NBD_LOG_SEGMENT_BYTES=4MiB > /etc/cinderblock/replica.env
    echo NBD_CAPACITY=4GiB >> /etc/cinderblock/replica.env";

/// Counts the boots in this process, to give control groups and links unique names.
static BOOTS: AtomicU32 = AtomicU32::new(0);

/// Dropping a machine cuts its power.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    /// The name of the node on this machine.
    pub(super) node: String,
    /// The last two numbers of the IP address at the next boot.
    pub(super) address: [u8; 2],
    /// Holds the package, the shared directory and the root directories of all machines.
    site: PathBuf,
    switch: String,
    disks: u32,
    /// By their mount points.
    loop_disks: BTreeMap<String, LoopDisk>,
    power: Option<Power>,
}

#[derive(Debug)]
struct Power {
    /// Runs `power.sh`.
    shell: Child,
    /// The id of systemd, outside its namespace.
    init: String,
    /// The link of the machine at the switch.
    port: String,
}

/// The result of a script.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) code: Option<i32>,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Outcome {
    pub(super) fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }
}

impl Machine {
    /// Boots a new machine with an empty data disk, and runs `script`. `nbd-1-N` has the address
    /// 10.0.0.N, `test-N` has 10.0.1.N, and `client-N` has 10.0.2.N. Each node is named `nbd-1-N`.
    pub(super) fn install(name: &str, site: &Path, switch: String, script: &str) -> Self {
        let number = name.rsplit('-').next().and_then(|number| number.parse().ok());
        let number: u8 = number.expect("the name of a machine ends with a number");
        let net = (0..).zip(["nbd-", "test-", "client-"]).find(|(_, kind)| name.starts_with(kind));
        let mut machine = Self {
            name: name.to_owned(),
            node: format!("nbd-1-{number}"),
            address: [net.expect("a known kind of machine").0, number],
            site: site.to_owned(),
            switch,
            disks: 0,
            loop_disks: BTreeMap::new(),
            power: None,
        };
        package::create_root(&machine.path("/"));
        machine.boot();
        machine.run(script);
        machine.run(SMALL_NODE);
        machine.mount_new_disk(&machine.data_directory());
        machine
    }

    pub(super) fn data_directory(&self) -> String {
        format!("/var/lib/cinderblock/{}", self.node)
    }

    /// The place of a file of the machine on the host. It ignores the mounts of the machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.site.join(&self.name).join(path.trim_start_matches('/'))
    }

    pub(super) const fn is_on(&self) -> bool {
        self.power.is_some()
    }

    /// Starts the machine, and waits until systemd has started the enabled units.
    pub(super) fn boot(&mut self) {
        assert!(!self.is_on(), "{} is running", self.name);
        let boot = BOOTS.fetch_add(1, Ordering::Relaxed);
        let groups = super::control_groups().expect("control groups of version 2");
        let (root, port) = (self.site.join(&self.name), format!("port{boot}"));
        let (console, pid) = (root.with_extension("console"), root.with_extension("pid"));
        let _ = fs::remove_file(&pid);
        let [net, host] = self.address;
        let mut shell = Command::new("sh");
        shell.args(["-c", include_str!("power.sh")]).env_clear().env("PATH", PATH);
        shell.env("CGROUP", groups.join(format!("cinderblock-{}-{boot}", std::process::id())));
        shell.env("ROOT", &root).env("NAME", &self.name).env("SWITCH", &self.switch);
        shell.env("PACKAGE", self.site.join("package")).env("SHARE", self.site.join("share"));
        shell.env("ADDRESS", format!("10.0.{net}.{host}")).env("PORT", &port);
        shell.env("MAC", format!("02:00:00:00:{net:02x}:{host:02x}"));
        shell.stdin(Stdio::piped()).stdout(Stdio::null());
        shell.stderr(File::create(&console).expect("create a file for the console"));
        // Ctrl-C must not reach the shell, which cleans up after the test.
        let shell = shell.process_group(0).spawn().expect("start sh");
        self.power = Some(Power { shell, init: String::new(), port });
        let init = wait_until(&format!("systemd runs on {}", self.name), || {
            let init = fs::read_to_string(&pid).unwrap_or_default().trim().to_owned();
            let socket = format!("/proc/{init}/root/run/systemd/private");
            let program = fs::read_to_string(format!("/proc/{init}/comm")).unwrap_or_default();
            if program == "systemd\n" && Path::new(&socket).exists() {
                return Ok(init);
            }
            Err(fs::read_to_string(&console).unwrap_or_default())
        });
        self.power.as_mut().expect("the machine is on").init = init;
        self.wait_for("systemctl is-system-running --wait");
    }

    /// Boots as if the script that mounts the data disks had failed.
    pub(super) fn boot_without_disks(&mut self) {
        let script = self.path("/etc/mount-disks");
        let mounts = fs::read_to_string(&script).expect("read the list of mounts");
        package::write(&script, "");
        self.boot();
        package::write(&script, &mounts);
    }

    /// Cuts the power. Peers get no packet that tells them so. The host's cache keeps what the
    /// processes have written, so this is no test of durability.
    pub(super) fn power_off(&mut self) {
        let Some(Power { mut shell, port, .. }) = self.power.take() else { return };
        let mut unplug = Command::new("nsenter");
        unplug.arg(format!("--net={}", self.switch)).args(["ip", "link", "delete", &port]);
        // The link is missing if the boot has failed.
        let _ = unplug.env("PATH", PATH).output();
        // `wait` closes the standard input first.
        let _ = shell.wait();
    }

    /// Mounts an empty disk in place of the previous one at `path`, now and at each boot.
    pub(super) fn mount_new_disk(&mut self, path: &str) {
        self.disks += 1;
        let disk = format!("/disks/{}", self.disks);
        self.run(&format!("mkdir -p {disk}"));
        self.mount(&format!("--bind {disk}"), path);
    }

    /// Like [`Self::mount_new_disk`], with a file system of its own.
    pub(super) fn mount_loop_disk(&mut self, path: &str) {
        self.disks += 1;
        let node = format!("/disks/{}", self.disks);
        let disk = LoopDisk::create(&self.path(&node));
        self.mount(&node, path);
        self.loop_disks.insert(path.to_owned(), disk);
    }

    /// Breaks the loop disk at `path`.
    pub(super) fn fail_disk(&self, path: &str) {
        self.loop_disks[path].fail();
    }

    fn mount(&self, source: &str, path: &str) {
        self.run(&format!(
            "if grep -q ' {path} ' /proc/mounts; then umount {path}; fi
            mkdir -p {path}
            sed -i '\\| {path}$|d' /etc/mount-disks
            echo 'mount {source} {path}' | tee -a /etc/mount-disks | sh -e"
        ));
    }

    /// Applies a rule of nftables to the packets that arrive, and one to those that leave.
    pub(super) fn drop_packets(&self, input: &str, output: &str) {
        self.run(&format!(
            "nft 'table ip fault {{
                chain in {{ type filter hook input priority 0; {input}; }}
                chain out {{ type filter hook output priority 0; {output}; }}
            }}'"
        ));
    }

    pub(super) fn pass_packets(&self) {
        self.run("nft delete table ip fault");
    }

    /// Prepares the result of the next `editor` command for the file with this name.
    pub(super) fn prepare_edit(&self, file_name: &str, text: &str) {
        package::write(&self.path("/edits").join(file_name), text);
    }

    /// Runs a script as root. The first command that fails ends it.
    pub(super) fn try_run(&self, script: &str) -> Outcome {
        let power = self.power.as_ref().unwrap_or_else(|| panic!("{} is off", self.name));
        let mut enter = Command::new("nsenter");
        enter.args(["--target", &power.init, "--mount", "--net", "--pid", "--uts", "--ipc"]);
        enter.args(["--root", "--wd", "timeout", "--kill-after=5", COMMAND_MAX]);
        enter.args(["bash", "--norc", "-e", "-o", "pipefail", "-c"]);
        enter.arg(format!("umask 022; cd\n{script}")).stdin(Stdio::null());
        enter.env_clear().env("PATH", PATH).env("HOME", "/root").env("NODE", &self.node);
        let output = enter.output().expect("start nsenter");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
        Outcome { code: output.status.code(), stdout, stderr }
    }

    /// Runs a script that must succeed, and returns its standard output.
    pub(super) fn run(&self, script: &str) -> String {
        let outcome = self.try_run(script);
        let (name, code) = (&self.name, outcome.code);
        assert!(code == Some(0), "on {name}, code {code:?} from: {script}\n{}", outcome.text());
        outcome.stdout
    }

    /// Repeats a script until it succeeds, and returns its standard output.
    pub(super) fn wait_for(&self, script: &str) -> String {
        wait_until(&format!("`{script}` succeeds on {}", self.name), || {
            let outcome = self.try_run(script);
            if outcome.code == Some(0) { Ok(outcome.stdout) } else { Err(outcome.text()) }
        })
    }

    /// Repeats a script until it prints `text`, with any exit code.
    pub(super) fn wait_for_text(&self, script: &str, text: &str) {
        wait_until(&format!("`{script}` prints {text:?} on {}", self.name), || {
            let output = self.try_run(script).text();
            if output.contains(text) { Ok(()) } else { Err(output) }
        });
    }

    /// Runs a command of `nbdctl` that must succeed, and parses its output.
    pub(super) fn ask(&self, command: &str) -> serde_json::Value {
        let output = self.run(&format!("nbdctl {command} --output json"));
        serde_json::from_str(&output).unwrap_or_else(|error| panic!("{output}: {error}"))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() && self.power.as_ref().is_some_and(|on| !on.init.is_empty()) {
            let journal = self.try_run("journalctl --no-hostname --lines=40 | cut -c 8-400");
            eprintln!("--- the journal of {}\n{}", self.name, journal.text());
        }
        self.power_off();
    }
}
