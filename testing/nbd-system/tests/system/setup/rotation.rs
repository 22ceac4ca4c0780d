//! Other NBD clients use an enrolled TLS directory while the CA changes.

mod long {
    use std::fs;
    use std::process::Command;

    use nbd_testkit::{require_tools, wait_for, wait_until};
    use serde_json::{Value, json};

    use crate::setup::support::{Client, Machine, Member as _};
    use crate::tls::https::{answer, curl};
    use crate::up::support::exits;

    /// Opens `vol1` with nbdinfo and with qemu-img. Both must exit with `code`.
    #[track_caller]
    fn tools_exit(client: &Client, port: u16, code: i32) {
        let dir = client.dir.join("tls").display().to_string();
        let uri = format!("nbds://127.0.0.1:{port}/vol1@ro?tls-certificates={dir}");
        exits(Command::new("nbdinfo").args(["--size", &uri]), code);
        let object = format!("--object=tls-creds-x509,id=tls,endpoint=client,dir={dir}");
        let image = format!("driver=nbd,host=127.0.0.1,port={port},export=vol1@ro,tls-creds=tls");
        exits(Command::new("qemu-img").args(["info", &object, "--image-opts", &image]), code);
    }

    fn request(machine: &Machine, path: &str, arguments: &[&str]) -> Value {
        // curl may read the certificate and the key while the machine replaces them.
        wait_for(path, || {
            let mut curl = curl(&machine.dir.join("tls/root"));
            curl.args(["--header", "Content-Type: application/json"]).args(arguments);
            match answer(curl.arg(format!("https://127.0.0.1:{}/api/v1{path}", machine.api))) {
                (200, body) => Ok(serde_json::from_str(&body).unwrap()),
                other => Err(format!("{other:?}")),
            }
        })
    }

    #[test]
    fn nbdinfo_and_qemu_connect_at_each_step() {
        require_tools!["curl", "nbdinfo", "qemu-img"];
        let root = tempfile::tempdir().unwrap();
        let a = Machine::init(root.path(), "a");
        a.run(&["volume", "create", "vol1", "--size=1MiB"]);
        let [web, revoked] = ["web", "revoked"]
            .map(|name| Client::join(root.path(), name, &a.invite(&["client", name])));
        a.run(&["ca", "revoke", "revoked"]);
        let read = |file: &str| fs::read_to_string(root.path().join(file)).unwrap_or_default();
        // Each command refreshes the directory, also one that the client may not run.
        let refresh = || {
            tools_exit(&web, a.nbd, 0);
            web.nbdctl(&["health"]).output().unwrap();
            tools_exit(&web, a.nbd, 0);
        };
        let follow = |cas: usize| {
            wait_until("the client's CAs and revocation lists", || {
                refresh();
                read("web/tls/ca-cert.pem").matches("BEGIN").count() == cas
                    && read("web/tls/ca-crl.pem").split("-----END").next()
                        == read("a/tls/balancer/ca-crl.pem").split("-----END").next()
            });
            tools_exit(&revoked, a.nbd, 1);
        };
        follow(1);
        assert!(read("web/tls/ca-crl.pem").contains("BEGIN X509 CRL"));

        let listed = request(&a, "/ca/certificates", &[]);
        let order = json!({"from": listed["cas"][0]["id"]}).to_string();
        for (step, cas) in [("trust", 2), ("clients", 2), ("processes", 2), ("none", 1)] {
            println!("step {step}");
            wait_until(step, || {
                refresh();
                request(&a, "/ca/rotate", &["--data", &order])["step"] == step
            });
            follow(cas);
        }
    }
}
