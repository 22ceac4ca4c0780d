use super::*;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

/// Replica `n` at its default address.
fn member(n: u64) -> MemberAddress {
    member_at(n, &format!("n{n}:1"))
}

fn member_at(n: u64, grpc: &str) -> MemberAddress {
    let node = format!("n{n}").parse().unwrap();
    MemberAddress { replica: id(n), node, grpc: grpc.to_owned(), nbd: Some(format!("n{n}:9")) }
}

/// The view of replica `n`.
pub(crate) fn view(n: u64, term: u64, leader: Option<u64>) -> View {
    let members = (1..=3).map(member).collect();
    View {
        replica: Some(id(n)),
        term: Term(term),
        leader: leader.map(member),
        serving: leader == Some(n),
        members,
        excludes_at_names: false,
        is_on_this_machine: false,
    }
}

/// The view of a leader that does not serve yet.
fn not_serving(n: u64, term: u64) -> View {
    View { serving: false, ..view(n, term, Some(n)) }
}

pub(crate) fn address(n: u64) -> String {
    format!("n{n}:1")
}

pub(crate) fn routes() -> Routes {
    Routes::new((1..=3).map(address))
}

/// A route to replica `n` at `grpc`.
fn to(term: u64, n: u64, grpc: &str) -> Route {
    let MemberAddress { replica, node, grpc, .. } = member_at(n, grpc);
    let leader = Some(LeaderAddress { replica, node, grpc, local: false, forwarded: false });
    Route { term: Term(term), leader, serving: false }
}

fn no_leader(term: u64) -> Route {
    Route { term: Term(term), leader: None, serving: false }
}

/// An event on the stream of a replica.
enum Step {
    Reports(u64, View),
    Lost(u64),
}
use Step::{Lost, Reports};

#[track_caller]
fn play(routes: &mut Routes, steps: Vec<(Step, Route)>) {
    for (number, (step, expected)) in steps.into_iter().enumerate() {
        match step {
            Reports(n, view) => routes.record_view(&address(n), view),
            Lost(n) => routes.lost(&address(n)),
        }
        assert_eq!(*routes.route(), expected, "after step {number}");
    }
}

#[test]
fn nothing_is_known_at_first() {
    let mut routes = routes();
    assert_eq!(*routes.route(), Route::default());
    assert!(!routes.is_confirmed());
    play(&mut routes, vec![(Reports(1, view(1, 2, None)), no_leader(2)), (Lost(1), no_leader(2))]);
}

#[test]
fn peer_reports_count_until_the_leader_reports() {
    let mut routes = routes();
    play(&mut routes, vec![(Reports(1, view(1, 2, Some(3))), to(2, 3, "n3:1"))]);
    assert!(!routes.is_confirmed());
    // The leader's own view takes precedence.
    play(
        &mut routes,
        vec![
            (Reports(3, not_serving(3, 2)), no_leader(2)),
            (Reports(2, view(2, 2, Some(3))), no_leader(2)),
            (Reports(3, view(3, 2, Some(3))), to(2, 3, "n3:1")),
        ],
    );
    assert!(routes.is_confirmed());
}

#[test]
fn the_highest_term_wins_whatever_the_order() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            // The next leader is known before the old one has noticed.
            (Reports(2, view(2, 5, Some(2))), to(5, 2, "n2:1")),
            (Reports(3, view(3, 4, Some(1))), to(5, 2, "n2:1")),
            (Reports(1, view(1, 5, Some(2))), to(5, 2, "n2:1")),
        ],
    );
    // A peer's report in a newer term overrides a leader's own view in an older term.
    let mut routes = self::routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(3, view(3, 5, Some(2))), to(5, 2, "n2:1")),
        ],
    );
}

#[test]
fn a_candidate_does_not_count_against_a_leader() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(2, view(2, 9, None)), to(4, 1, "n1:1")),
        ],
    );
    assert!(routes.is_confirmed());
}

#[test]
fn a_lost_leader_is_kept_until_another_serves() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(2, view(2, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(3, view(3, 4, Some(1))), to(4, 1, "n1:1")),
            (Lost(1), to(4, 1, "n1:1")),
        ],
    );
    assert!(!routes.is_confirmed());
    play(
        &mut routes,
        vec![
            (Reports(2, view(2, 5, None)), to(4, 1, "n1:1")),
            (Reports(3, view(3, 5, None)), to(4, 1, "n1:1")),
            (Reports(3, not_serving(3, 5)), to(4, 1, "n1:1")),
            (Reports(3, view(3, 5, Some(3))), to(5, 3, "n3:1")),
        ],
    );
}

#[test]
fn a_leader_that_is_back_and_does_not_lead_is_not_routed_to() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            (Lost(1), to(4, 1, "n1:1")),
            (Reports(1, view(1, 4, None)), no_leader(4)),
            // The former leader's own view overrides outdated reports from peers.
            (Reports(2, view(2, 4, Some(1))), no_leader(4)),
            // Without the former leader's stream, only the peers' reports remain.
            (Lost(1), to(4, 1, "n1:1")),
        ],
    );
}

#[test]
fn a_leader_that_steps_down_is_not_routed_to() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(1, view(1, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(2, view(2, 4, Some(1))), to(4, 1, "n1:1")),
            (Reports(1, view(1, 4, None)), no_leader(4)),
        ],
    );
}

#[test]
fn a_straggler_does_not_take_the_route_back() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(2, view(2, 5, Some(2))), to(5, 2, "n2:1")),
            (Reports(3, view(3, 5, Some(2))), to(5, 2, "n2:1")),
            (Lost(2), to(5, 2, "n2:1")),
            // Replica 1 is a partitioned former leader.
            (Reports(1, view(1, 4, Some(1))), to(5, 2, "n2:1")),
        ],
    );
}

#[test]
fn a_recreated_cluster_is_followed_despite_lower_terms() {
    let mut routes = routes();
    play(
        &mut routes,
        vec![
            (Reports(2, view(2, 50, Some(2))), to(50, 2, "n2:1")),
            (Lost(2), to(50, 2, "n2:1")),
            (Reports(3, view(3, 1, None)), to(50, 2, "n2:1")),
            (Reports(3, view(3, 1, Some(1))), to(50, 2, "n2:1")),
            (Reports(1, view(1, 1, Some(1))), to(1, 1, "n1:1")),
        ],
    );
}

#[test]
fn members_are_learnt_and_forgotten() {
    let mut routes = Routes::new(["old:1".to_owned(), "n1:1".to_owned()]);
    let known = |routes: &Routes| routes.contacts().map(str::to_owned).collect::<Vec<_>>();
    routes.record_view("n1:1", view(1, 2, Some(2)));
    assert_eq!(known(&routes), ["n1:1", "n2:1", "n3:1", "old:1"]);
    // The only correctly configured node dies, but the other addresses have been learned.
    routes.record_view("n2:1", view(2, 2, Some(2)));
    routes.lost("n1:1");
    assert_eq!(known(&routes), ["n1:1", "n2:1", "n3:1", "old:1"]);
    assert_eq!(*routes.route(), to(2, 2, "n2:1"));
    // All streams are lost at once: nothing is forgotten.
    routes.lost("n2:1");
    assert_eq!(known(&routes), ["n1:1", "n2:1", "n3:1", "old:1"]);
    // Replica 3 was replaced by 4. Configured addresses stay.
    let members = [1, 2, 4].map(member).to_vec();
    routes.record_view("n2:1", View { members, ..view(2, 2, Some(2)) });
    assert_eq!(known(&routes), ["n1:1", "n2:1", "n4:1", "old:1"]);
    // A contact that no view mentions is kept while its stream is open.
    let members = [1, 2].map(member).to_vec();
    routes.record_view("n4:1", view(4, 2, Some(2)));
    for at in ["n2:1", "n4:1"] {
        let n = if at == "n2:1" { 2 } else { 4 };
        routes.record_view(at, View { members: members.clone(), ..view(n, 2, Some(2)) });
    }
    assert_eq!(known(&routes), ["n1:1", "n2:1", "n4:1", "old:1"]);
    routes.lost("n4:1");
    assert_eq!(known(&routes), ["n1:1", "n2:1", "old:1"]);
    // Late views from a dropped contact are ignored.
    routes.record_view("n4:1", view(4, 9, Some(4)));
    assert_eq!(*routes.route(), to(2, 2, "n2:1"));
}

#[test]
fn learning_is_bounded() {
    let mut routes = routes();
    let members = (1..=1000).map(member).collect();
    routes.record_view(&address(1), View { members, ..view(1, 2, None) });
    assert_eq!(routes.contacts().count(), CONTACTS_MAX);
}

#[test]
fn the_address_that_works_from_here_is_preferred() {
    // Node 1 knows node 2 by a different address.
    let mut routes = routes();
    let from_one = || View { leader: Some(member_at(2, "proxy:9")), ..view(1, 2, None) };
    play(
        &mut routes,
        vec![
            (Reports(1, from_one()), to(2, 2, "proxy:9")),
            (Reports(2, view(2, 2, Some(2))), to(2, 2, "n2:1")),
            (Lost(2), to(2, 2, "n2:1")),
            (Reports(1, from_one()), to(2, 2, "n2:1")),
        ],
    );
    // The route does not flap between two reported addresses of one leader.
    let own = || View { members: vec![member_at(2, "second:9")], ..view(2, 2, Some(2)) };
    routes.record_view("proxy:9", own());
    assert_eq!(routes.route().leader.as_ref().unwrap().grpc, "proxy:9");
    routes.record_view("second:9", own());
    assert_eq!(routes.route().leader.as_ref().unwrap().grpc, "proxy:9");
    assert!(routes.is_confirmed());
    // When one address is lost, the route switches to the other.
    routes.lost("proxy:9");
    assert_eq!(routes.route().leader.as_ref().unwrap().grpc, "second:9");
    assert!(routes.is_confirmed());
}

#[test]
fn a_node_without_a_replica_counts_as_open() {
    let mut routes = routes();
    let forming = View { replica: None, members: Vec::new(), ..view(1, 0, None) };
    play(
        &mut routes,
        vec![
            (Reports(1, forming), no_leader(0)),
            (Reports(2, view(2, 1, Some(2))), to(1, 2, "n2:1")),
        ],
    );
    assert_eq!(routes.open_count(), 2);
    assert!(routes.is_open("n1:1") && !routes.is_open("n3:1") && !routes.is_open("x"));
}

fn configured(n: u64, grpc: &str, nbd: &str) -> ConfiguredNode {
    let node = format!("n{n}").parse().unwrap();
    ConfiguredNode { node, grpc: grpc.to_owned(), nbd: nbd.to_owned() }
}

#[track_caller]
fn assert_servers(routes: &Routes, configured: &[ConfiguredNode], expected: &[&str]) {
    let servers = routes.servers(configured);
    let servers: Vec<_> = servers.iter().map(|at| format!("{} {}", at.node, at.nbd)).collect();
    assert_eq!(servers, expected);
}

#[test]
fn servers_list_the_leader_before_other_members() {
    let mut routes = routes();
    assert_servers(&routes, &[], &[]);
    routes.record_view(&address(2), view(2, 4, Some(3)));
    assert_servers(&routes, &[], &["n3 n3:9", "n1 n1:9", "n2 n2:9"]);
    routes.record_view(&address(1), view(1, 5, Some(1)));
    assert_servers(&routes, &[], &["n1 n1:9", "n2 n2:9", "n3 n3:9"]);
    // Without any open stream, the last views are used.
    routes.lost(&address(1));
    routes.lost(&address(2));
    assert_servers(&routes, &[], &["n1 n1:9", "n2 n2:9", "n3 n3:9"]);
}

#[test]
fn a_configured_address_counts_only_if_the_node_answered_there() {
    let mut routes = Routes::new(["n1:1".to_owned(), "old2:1".to_owned()]);
    let known = [configured(1, "n1:1", "here1:9"), configured(2, "old2:1", "old2:9")];
    routes.record_view("n1:1", view(1, 4, Some(1)));
    // Node 2 has not answered at its configured address, so only node 1's report counts.
    assert_servers(&routes, &known, &["n1 here1:9", "n1 n1:9", "n2 n2:9", "n3 n3:9"]);
    // A different node answers at that address.
    routes.record_view("old2:1", view(3, 4, Some(1)));
    assert_servers(&routes, &known, &["n1 here1:9", "n1 n1:9", "n2 n2:9", "n3 n3:9"]);
    routes.record_view("old2:1", view(2, 4, Some(1)));
    let expected = ["n1 here1:9", "n1 n1:9", "n2 old2:9", "n2 n2:9", "n3 n3:9"];
    assert_servers(&routes, &known, &expected);
}

#[test]
fn a_self_reported_address_comes_first() {
    let mut routes = routes();
    routes.record_view(&address(1), view(1, 4, Some(1)));
    let mut moved = view(2, 3, None);
    moved.members[1].nbd = Some("new2:9".to_owned());
    moved.members[2].nbd = None;
    routes.record_view(&address(2), moved);
    assert_servers(&routes, &[], &["n1 n1:9", "n2 new2:9", "n2 n2:9", "n3 n3:9"]);
}

#[test]
fn the_configured_address_of_the_leader_beats_a_reported_one() {
    let mut routes = routes();
    let reporting = |n| View { members: vec![member_at(2, "other:1")], ..view(n, 2, Some(2)) };
    routes.record_view(&address(1), reporting(1));
    routes.record_view("other:1", reporting(2));
    assert_eq!(*routes.route(), to(2, 2, "other:1"));
    routes.record_view(&address(2), reporting(2));
    assert_eq!(*routes.route(), to(2, 2, "n2:1"));
}

// Goal: replicas 2 and 3 are the lost majority. They return, and the recovered replica 1 fails.
#[test]
fn the_lost_majority_never_gets_clients_after_a_recovery() {
    let (mut routes, recovered) = (routes(), Term(7).after_recovery(1).0 + 1);
    routes.record_view(&address(2), view(2, 7, Some(2)));
    routes.record_view(&address(1), View { members: vec![member(1)], ..view(1, recovered, None) });
    assert_eq!(routes.route().leader, None);
    let alone = View { members: vec![member(1)], ..view(1, recovered, Some(1)) };
    routes.record_view(&address(1), alone);
    routes.lost(&address(1));
    routes.record_view(&address(3), view(3, 8, Some(3)));
    assert_eq!(routes.route(), &to(recovered, 1, &address(1)));
    assert!(routes.servers(&[]).iter().all(|server| server.node == member(1).node));
}

#[test]
fn a_reload_replaces_the_configured_contacts_and_keeps_a_reported_leader() {
    let (mut routes, new) = (routes(), [configured(4, "new:1", "new:2")]);
    let mut unanswered = routes.clone();
    unanswered.configure(&new);
    assert_eq!(unanswered.contacts().collect::<Vec<_>>(), ["new:1"]);

    routes.record_view(&address(3), view(3, 2, Some(3)));
    let route = routes.route().clone();
    routes.configure(&new);
    assert!(routes.is_confirmed() && routes.contacts().any(|contact| contact == "new:1"));
    assert_eq!(*routes.route(), route);
}

#[test]
fn the_candidates_are_the_reachable_nodes_as_a_later_route_names_them() {
    let mut routes = routes();
    for n in [3, 1, 2] {
        routes.record_view(&address(n), view(n, 1, Some(1)));
    }
    routes.lost(&address(1));
    let callee = |n| to(2, n, &address(n)).leader.unwrap().to_callee();
    assert_eq!(routes.candidates(), [callee(2), callee(3)]);
}

#[test]
fn only_a_leader_takes_back_that_no_name_has_an_at_sign() {
    let mut routes = Routes::new((1..=3).map(address));
    routes.record_view(&address(2), view(2, 2, None));
    assert!(!routes.excludes_at_names());
    routes.record_view(&address(1), View { excludes_at_names: true, ..view(1, 2, None) });
    routes.lost(&address(1));
    assert!(routes.excludes_at_names(), "a voter has said so, and the shard is down");
    routes.record_view(&address(2), view(2, 3, Some(2)));
    assert!(!routes.excludes_at_names());
}

#[test]
fn a_member_on_this_machine_counts_while_it_answers() {
    let mut routes = Routes::new([address(1), address(2)]);
    routes.record_view(&address(1), view(1, 2, Some(1)));
    routes.record_view(&address(2), View { is_on_this_machine: true, ..view(2, 2, Some(1)) });
    assert_eq!(routes.on_this_machine(), [member(2)]);
    routes.lost(&address(2));
    assert!(routes.on_this_machine().is_empty());
}
