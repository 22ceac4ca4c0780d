//! The programs of 532a6edd give the reasons of their refusals only in words, which this release
//! must still understand.

mod long {
    use std::fs;

    use nbd_api::project::UpdateProject;
    use nbd_api::{
        CreateVolume, Placement, ProblemReason, ProblemType, UpdateCluster, UpdateVolume,
    };
    use nbd_api_client::{Client, Error, Token, Url, requests};
    use nbd_client::{Address, ConnectError, Connection, Options};
    use nbd_model::writer::{NO_FOLLOWERS, TAKEN_OVER, WriterRefusal};
    use nbd_rpc::v1::admin_client::AdminClient;
    use nbd_rpc::v1::map_client::MapClient;
    use nbd_rpc::v1::{self, Conflict};
    use nbd_system::upgrade::Release;
    use nbd_testkit::{Cluster, ServerProcess, binary, require_tools, tools, wait_until};
    use tokio::runtime::Runtime;

    const WRITER: &str = "shop/db@single:0123456789abcdef0123456789abcdef";

    #[test]
    fn the_refusals_of_the_last_release_have_their_reasons() {
        require_tools!["zstd"];
        let release = Release::named("532a6edd");
        let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let root = tempfile::tempdir().unwrap();
        let [replica, control] = ["nbd-replica", "nbd-control"].map(|it| root.path().join(it));
        release.unpack_program(&replica);
        release.unpack_program(&control);
        check_rare_words(&fs::read(&replica).unwrap());
        let tokens = root.path().join("tokens");
        fs::write(&tokens, "admin:ops:root\nadmin/shop:ci:shop\n").unwrap();
        let mut cluster = Cluster::builder().name("test").replicas(3).program(&replica).start();
        let mut control = cluster.control_with(&[&format!("--token-file={}", tokens.display())]);
        let admin = client(&control, "root");
        wait_until("the last format level", || {
            admin.ask(&requests::format_levels()).is_ok_and(|it| it.level == 7)
        });
        let auto = UpdateCluster { placement: Some(Placement::Auto), ..UpdateCluster::default() };
        wait_until("automatic placement", || admin.send(&requests::update_cluster(&auto)).is_ok());

        check_problems(&cluster, &admin, &client(&control, "shop"));
        check_joins(&cluster);

        control.terminate();
        control.set_program(binary("nbd-control"));
        control.start();
        let follower = cluster.followers()[0];
        let node = cluster.at(follower).name().to_owned();
        cluster.at_mut(follower).kill_9();
        wait_until("the fields of the planner's obstacle", || {
            admin.ask(&requests::plan()).into_iter().flat_map(|plan| plan.obstacles).any(|it| {
                it.node.as_ref() == Some(&node)
                    && it.reason.as_deref() == Some("repair")
                    && it.seconds_left.is_some_and(|seconds| (500..=600).contains(&seconds))
            })
        });
    }

    #[test]
    fn a_low_format_level_has_the_problem_types_of_the_last_release() {
        require_tools!["zstd"];
        let Some(release) = Release::named("a80df317").filter(|_| cfg!(target_arch = "x86_64"))
        else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let root = tempfile::tempdir().unwrap();
        let [replica, control] = ["nbd-replica", "nbd-control"].map(|it| root.path().join(it));
        release.unpack_program(&replica);
        release.unpack_program(&control);
        let tokens = root.path().join("tokens");
        fs::write(&tokens, "admin:ops:root\n").unwrap();
        let mut cluster = Cluster::builder().name("test").replicas(1).program(&replica).start();
        cluster.wait_for_map();
        let node = cluster.at_mut(0);
        node.terminate();
        node.set_program(binary("nbd-replica"));
        node.start();
        let mut control = cluster.control_with(&[&format!("--token-file={}", tokens.display())]);
        control.terminate();
        control.set_program(binary("nbd-control"));
        control.start();
        let admin = client(&control, "root");
        wait_until("the level of that release", || {
            admin.ask(&requests::format_levels()).is_ok_and(|it| it.level == 6)
        });

        let replicas = UpdateCluster { replicas: Some(3), ..UpdateCluster::default() };
        let refused = admin.send(&requests::update_cluster(&replicas)).err().unwrap();
        assert!(refused.to_string().contains("needs format level 7"), "{refused}");
        assert_eq!(refused.problem_type(), Some(ProblemType::Conflict));
        let quota = UpdateProject { max_volumes: Some(Some(1)), ..UpdateProject::default() };
        let refused = admin.send(&requests::update_project("shop", &quota)).err().unwrap();
        assert_eq!(refused.problem_type(), Some(ProblemType::UpgradeRequired), "{refused}");
    }

    fn client(control: &ServerProcess, token: &str) -> Client {
        let (host, port) = control.http_address();
        let server = format!("http://{host}:{port}").parse().unwrap();
        Client::new(server, Some(Token::new(token, "the test").unwrap()), None).unwrap()
    }

    fn reason<T>(result: Result<T, Error>) -> Option<ProblemReason> {
        let error = result.err().expect("the request is refused");
        assert_eq!(error.problem().unwrap().reason, None, "only the words may have the reason");
        error.problem_reason()
    }

    /// A cluster gives these refusals only in rare states, so the program's bytes must show them.
    fn check_rare_words(program: &[u8]) {
        let program = String::from_utf8_lossy(program);
        for (words, kind) in [
            (" was removed from the cluster: ", Conflict::NotAdmitted),
            (" nodes, which is the limit: ", Conflict::NotAdmitted),
            (" has data that an earlier release may need", Conflict::EarlierRelease),
            ("the cluster has no map yet, ", Conflict::EarlierRelease),
        ] {
            assert!(program.contains(words.trim()), "{words}");
            let status = tonic::Status::failed_precondition(words);
            assert_eq!(nbd_rpc::conflict_kind(&status), Some(kind));
        }
        for message in [TAKEN_OVER, NO_FOLLOWERS] {
            assert!(program.contains(message) && WriterRefusal::of(message).is_some(), "{message}");
        }
    }

    fn check_problems(cluster: &Cluster, admin: &Client, project: &Client) {
        assert_eq!(reason(admin.get(&Url::new("/later"))), Some(ProblemReason::UnknownPath));
        assert_eq!(reason(admin.send(&requests::volume("none"))), None);
        assert_eq!(reason(project.send(&requests::plan())), Some(ProblemReason::OutsideProject));
        admin.send(&requests::create_volume(&CreateVolume::named("shop/db"), None)).unwrap();
        let limit = |iops| {
            let update = UpdateVolume { iops_limit: Some(iops), ..UpdateVolume::default() };
            requests::update_volume("shop/db", &update)
        };
        admin.send(&limit(1000)).unwrap();
        assert_eq!(reason(project.send(&limit(2000))), Some(ProblemReason::AdminLimit));

        let writer = cluster.at(0).connect(WRITER).unwrap();
        let other = refusal(cluster, "shop/db");
        assert_eq!(WriterRefusal::of(&other), Some(WriterRefusal::OtherWriter { silent: None }));
        drop(writer);
        wait_until("a silent writer", || {
            let refusal = refusal(cluster, "shop/db");
            matches!(
                WriterRefusal::of(&refusal),
                Some(WriterRefusal::OtherWriter { silent: Some(_) })
            )
        });
        let deleted = admin.send(&requests::delete_volume("shop/db"));
        assert_eq!(reason(deleted), Some(ProblemReason::WriterHolds));
        admin.send(&requests::fence_volume("shop/db")).unwrap();
        let fenced = refusal(cluster, &format!("{WRITER},resume"));
        assert_eq!(WriterRefusal::of(&fenced), Some(WriterRefusal::RightLost));
    }

    fn refusal(cluster: &Cluster, export: &str) -> String {
        let (host, port) = cluster.at(0).nbd_address();
        let (address, export) = (Address::Tcp(format!("{host}:{port}")), export.parse().unwrap());
        let options = Options::default();
        match Runtime::new().unwrap().block_on(Connection::open(&address, &export, &options)) {
            Err(ConnectError::Refused { message, .. }) => message,
            other => panic!("the attach is not refused: {:?}", other.err()),
        }
    }

    fn check_joins(cluster: &Cluster) {
        let leader = cluster.at(cluster.wait_leader());
        let (host, port) = leader.grpc_address();
        let taken = format!("{host}:{port}");
        let node = |name: &str, grpc: &str, level_max| {
            let [nbd, http, grpc] = ["127.0.0.1:1", "127.0.0.1:2", grpc].map(str::to_owned);
            let addresses = Some(v1::NodeAddresses { nbd, grpc, http });
            let directory = vec![7; 16].into();
            Some(v1::ReplicaInfo { id: 0, node: name.to_owned(), directory, addresses, level_max })
        };
        let to = || Some(v1::ShardAddress { cluster: "test".to_owned(), ..<_>::default() });
        let kind = |status: tonic::Status| {
            assert!(status.details().is_empty(), "only the words may have the reason");
            nbd_rpc::conflict_kind(&status).unwrap_or_else(|| panic!("{status}"))
        };
        Runtime::new().unwrap().block_on(async {
            let channel = nbd_rpc::channel(&taken).unwrap().connect_lazy();
            for (node, expected) in [
                (node(leader.name(), "127.0.0.1:3", 7), Conflict::NotAdmitted),
                (node("new", &taken, 7), Conflict::NotAdmitted),
                (node("new", "127.0.0.1:3", 6), Conflict::EarlierRelease),
            ] {
                let (has_joined, check_only) = (true, true);
                let request = v1::RegisterRequest {
                    to: to(),
                    node,
                    has_joined,
                    check_only,
                    ..<_>::default()
                };
                let status = MapClient::new(channel.clone()).register(request).await.unwrap_err();
                assert_eq!(kind(status), expected);
            }
            let mut admin = AdminClient::new(channel);
            let join = v1::JoinRequest { to: to(), replica: node("new", "127.0.0.1:3", 7) };
            assert_eq!(kind(admin.join(join).await.unwrap_err()), Conflict::Barred);
            let raise = v1::RaiseFormatLevelRequest { to: to(), level: 8, only_new_nodes: false };
            let status = admin.raise_format_level(raise).await.unwrap_err();
            assert_eq!(kind(status), Conflict::EarlierRelease);
        });
    }
}
