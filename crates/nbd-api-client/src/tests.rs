//! How the client reads the replies of a control API, of a proxy, and of a server that fails.

use std::net::TcpListener;

use nbd_testkit::{Fault, Network, ScriptedReply as Reply, ScriptedServer, free_port};
use serde_json::{Value, json};

use crate::{Client, Error, ListScope, Url};

fn client(url: &str) -> Client {
    Client::new(url.parse().unwrap(), None, None).unwrap()
}

fn volumes() -> Url {
    Url::new("/volumes")
}

fn find(reply: Reply) -> Result<Option<Value>, Error> {
    client(&ScriptedServer::start([reply]).url).find(&volumes())
}

fn page(items: &[u32], next: Option<&str>) -> Reply {
    Reply::ok(&json!({"items": items, "next": next}))
}

#[test]
fn only_the_control_api_can_say_not_found() {
    assert_eq!(find(Reply::problem(404, "not-found")).unwrap(), None);
    let of_proxy = find(Reply::new(404, "\nno such route\nmore")).unwrap_err().to_string();
    assert!(of_proxy.ends_with("returned 404 Not Found: no such route"), "{of_proxy}");
    assert!(matches!(find(Reply::new(200, "<html>")), Err(Error::Unreadable(_))));
}

#[test]
fn outages_differ_from_refusals() {
    let cut_off = Reply("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n1".to_owned());
    for (reply, is_outage) in [
        (Reply::problem(503, "unavailable"), true),
        (Reply::new(502, "no upstream"), true),
        (Reply::new(504, ""), true),
        (Reply::default(), true),
        (cut_off, true),
        (Reply::problem(401, "unauthorized"), false),
        (Reply::problem(409, "of-a-later-release"), false),
        (Reply::problem(500, "internal"), false),
    ] {
        let error = find(reply).unwrap_err();
        assert_eq!(error.is_unavailable(), is_outage, "{error}");
    }
}

#[test]
fn only_a_change_that_was_sent_may_still_happen() {
    let may_happen = |error: Error| error.to_string().ends_with("The change may still happen");
    let silent = client(&ScriptedServer::start(vec![Reply::default(); 2]).url);
    assert!(may_happen(silent.delete(&volumes()).unwrap_err()));
    assert!(!may_happen(silent.get(&volumes()).unwrap_err()));
    let down = client(&format!("127.0.0.1:{}", free_port()));
    assert!(!may_happen(down.delete(&volumes()).unwrap_err()));
}

#[test]
fn a_redirect_is_reported_and_not_followed() {
    let other = ScriptedServer::start([Reply::ok(&json!({}))]);
    let head = format!("HTTP/1.1 307 Moved\r\nLocation: {}\r\nContent-Length: 0", other.url);
    let error = find(Reply(head + "\r\n\r\n")).unwrap_err().to_string();
    assert!(error.ends_with(&format!("redirects to {}", other.url)), "{error}");
    assert_eq!(other.requests(), [""; 0]);
}

#[test]
fn the_message_names_each_invalid_field() {
    let message = |kind: &str| {
        let size = json!({"field": "/size", "detail": "too small"});
        let name = json!({"field": "/name", "detail": "empty"});
        let problem = json!({
            "type": kind, "title": "", "status": 422, "detail": "refused", "errors": [size, name],
        });
        find(Reply::new(422, &problem.to_string())).unwrap_err().to_string()
    };
    assert_eq!(message("/problems/invalid"), "size: too small; name: empty");
    assert_eq!(message("/problems/key-reused"), "refused");
}

#[test]
fn a_list_follows_its_cursors() {
    let server = ScriptedServer::start([page(&[1, 2], Some("a&b")), page(&[3], None)]);
    assert_eq!(client(&server.url).list::<u32>(&volumes()).unwrap(), [1, 2, 3]);
    assert!(server.requests()[1].starts_with("GET /api/v1/volumes?limit=1000&cursor=a%26b "));
}

#[test]
fn a_limited_list_asks_only_for_the_rest() {
    let server = ScriptedServer::start([page(&[1, 2], Some("a")), page(&[3, 4], Some("b"))]);
    let items: Vec<u32> = client(&server.url)
        .pages(&volumes(), ListScope::First(3))
        .flat_map(|page| page.unwrap().items)
        .collect();
    assert_eq!(items, [1, 2, 3]);
    assert!(server.requests()[1].contains("?limit=1&"));
}

#[test]
fn an_incomplete_or_endless_list_is_an_error() {
    let list = |second| {
        let server = ScriptedServer::start([page(&[1], Some("a")), second]);
        client(&server.url).list::<u32>(&volumes())
    };
    let incomplete = Reply::ok(&json!({"items": [2], "missing_shards": [7]}));
    assert!(matches!(list(incomplete), Err(Error::MissingShard(7))));
    assert!(matches!(list(page(&[1], Some("a"))), Err(Error::RepeatedPage)));
}

#[test]
fn a_change_goes_only_to_the_first_server_that_is_ready() {
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let stopping = ScriptedServer::start([Reply::new(503, "")]);
    let ready = ScriptedServer::start(vec![Reply::new(200, ""); 2]);
    let (down, silent) = (free_port(), frozen.local_addr().unwrap());
    let list = format!("127.0.0.1:{down},{silent},{},{}", stopping.url, ready.url);
    client(&list).delete(&volumes()).unwrap();
    assert!(ready.requests()[1].starts_with("DELETE "));
    assert!(stopping.requests().iter().all(|request| request.starts_with("GET /readyz ")));
}

/// The address of `port` behind a link that drops large packets.
fn behind_small_mtu(port: u16) -> (Network, String) {
    let network = Network::new(&[free_port(), port]);
    network.set_between(0, 1, Fault::HoldLarge);
    let url = format!("http://127.0.0.1:{}", network.port(0, 1));
    (network, url)
}

#[test]
fn a_server_whose_link_drops_large_packets_is_not_chosen() {
    let large = "x".repeat(4000);
    let start = || ScriptedServer::start([Reply::new(200, ""), Reply::new(200, &large)]);
    let (cut_off, good) = (start(), start());
    let (_network, url) =
        behind_small_mtu(cut_off.url.rsplit_once(':').unwrap().1.parse().unwrap());
    assert_eq!(client(&format!("{url},{}", good.url)).get(&volumes()).unwrap().text, large);
    assert_eq!(cut_off.requests(), [""; 0]);
}

#[test]
fn small_requests_work_if_all_links_drop_large_packets() {
    // A scripted server would wait for the large probe, and accept no other connection.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let (_network, url) = behind_small_mtu(listener.local_addr().unwrap().port());
    runtime
        .spawn(axum::serve(listener, axum::Router::new().fallback(async || "small")).into_future());
    let list = format!("{url},127.0.0.1:{}", free_port());
    assert_eq!(client(&list).get(&volumes()).unwrap().text, "small");
}

#[test]
fn only_a_harmless_request_is_repeated_after_a_lost_answer() {
    let call = |send: fn(&Client) -> bool| {
        let ok = || Reply::new(200, "");
        let server = ScriptedServer::start([ok(), Reply::default(), ok(), ok()]);
        send(&client(&format!("{},127.0.0.1:{}", server.url, free_port())))
    };
    assert!(call(|client| client.get(&volumes()).is_ok()));
    assert!(call(|client| client.create(&volumes(), &1, Some("key")).is_ok()));
    assert!(call(|client| client.post(&volumes(), &1).is_err()));
}

#[test]
fn a_change_may_still_happen_if_no_server_takes_its_repetition() {
    let server =
        ScriptedServer::start([Reply::new(200, ""), Reply::default(), Reply::new(503, "")]);
    let client = client(&format!("{},127.0.0.1:{}", server.url, free_port()));
    let error = client.create(&volumes(), &1, Some("key")).unwrap_err().to_string();
    assert!(error.ends_with("The change may still happen"), "{error}");
}

#[test]
fn the_error_names_all_servers_if_none_answers() {
    let list = format!("http://127.0.0.1:{},http://127.0.0.1:{}", free_port(), free_port());
    let error = client(&list).delete(&volumes()).unwrap_err();
    assert_eq!(error.to_string(), format!("no control API at {list}: connection refused"));
}

#[test]
fn a_shrink_is_repeated_until_it_ends_and_sent_whole_to_an_earlier_release() {
    let sized = |size: u64| {
        let volume = json!({"name": "v", "id": "1", "shard": 0, "size": size, "description": "",
            "labels": {}});
        Reply::ok(&volume)
    };
    for (replies, expected) in [
        (vec![sized(9), sized(9), sized(5)], (Some(5), vec![true; 3])),
        (vec![Reply::problem(400, "malformed"), sized(5)], (Some(5), vec![true, false])),
        // The step may still take effect, so only the user may repeat it.
        (vec![sized(9), Reply::problem(503, "unavailable"), sized(5)], (None, vec![true; 2])),
    ] {
        let server = ScriptedServer::start(replies);
        let reply =
            client(&server.url).resize("v", &nbd_api::ResizeVolume { size: 5, force: true });
        let steps = std::iter::once("?partial=true ").chain(["?partial=true&branch=1 "; 2]);
        let partial = server.requests().into_iter().zip(steps).map(|(it, step)| it.contains(step));
        assert_eq!((reply.ok().map(|it| it.value().unwrap().size), partial.collect()), expected);
    }
}
