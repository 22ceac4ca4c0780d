use nbd_ca::{Bundle, CONTROL, Role, Validity};
use nbd_service::http::serve_http;
use nbd_service::shutdown::Shutdown;
use nbd_tls::Tls;
use tokio::net::TcpListener;

use super::*;
use crate::api::Api;

#[test]
fn a_list_has_all_its_pages() {
    let world = World::new([true; 3]);
    world.edit(MACHINES, "/metadata/continue", json!("a%41"));
    world.set("/nodes?limit=250&continue=a%41", machines([true; 3]));
    assert_eq!(world.site().machines().unwrap().len(), 6);
}

#[test]
fn each_call_has_the_current_token() {
    let world = World::new([true; 3]);
    let site = world.site();
    for token in ["old", "new"] {
        std::fs::write(&world.mock.token, token).unwrap();
        site.machines().unwrap();
        let call = world.calls(MACHINES).pop().unwrap();
        assert_eq!(call.headers["authorization"], format!("Bearer {token}"));
    }
}

#[test]
fn only_kubernetes_can_say_that_an_object_is_missing() {
    let kubernetes = Mock::start(|_| (404, json!({"message": "not found"})));
    assert!(kubernetes.api.get::<Value>("/object").unwrap().is_none());
    let proxy = Mock::start(|_| (404, json!("no route")));
    assert!(proxy.api.get::<Value>("/object").is_err());
}

#[test]
fn each_call_trusts_the_current_ca() {
    let [server, account] = [(); 2].map(|()| {
        let dir = tempfile::tempdir().unwrap();
        let mut ca = Bundle::create("test", "127.0.0.1:1").unwrap();
        ca.provide(Role::Control, CONTROL, &["127.0.0.1".to_owned()], Validity::default()).unwrap();
        for (file, text) in ca.directory(CONTROL).unwrap() {
            std::fs::write(dir.path().join(file), text).unwrap();
        }
        dir
    });
    let trust = |dir: &tempfile::TempDir| {
        std::fs::copy(dir.path().join("ca-cert.pem"), account.path().join("ca.crt")).unwrap();
    };
    let runtime = nbd_service::program::runtime().worker_threads(1).build().unwrap();
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let (port, shutdown) = (listener.local_addr().unwrap().port(), Shutdown::new());
    let router = axum::Router::new().fallback(|| std::future::ready("{}"));
    let tls = Tls::open(server.path()).unwrap();
    runtime.spawn(serve_http(listener, router, Some(tls), shutdown.token()));
    std::fs::write(account.path().join("token"), "first").unwrap();
    trust(&account);
    let api = Api::open("127.0.0.1", port, account.path()).unwrap();
    api.get::<Value>("/object").unwrap_err();
    trust(&server);
    api.get::<Value>("/object").unwrap();
    trust(&account);
    api.get::<Value>("/object").unwrap_err();
}
