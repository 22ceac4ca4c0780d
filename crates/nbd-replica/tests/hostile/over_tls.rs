//! Runs the tests of this binary again, with clients that use TLS.

/// Set this variable to run the long tests too.
const ALL: &str = "CINDERBLOCK_TLS_ALL";

macro_rules! over_tls {
    ($is_wanted:expr => $($test:ident,)*) => {$(
        #[test]
        fn $test() {
            if $is_wanted {
                crate::fixture::USES_TLS.set(true);
                crate::$test();
            } else {
                nbd_testkit::tools::skip(file!(), &format!("set {ALL}=1 to run this test"));
            }
        }
    )*};
}

over_tls! { true =>
    connections_cut_at_any_byte_do_not_affect_other_clients,
    a_write_that_is_cut_off_never_takes_effect,
    a_complete_write_before_a_cut_is_never_torn,
    unread_replies_use_bounded_memory,
    surplus_connections_are_closed_before_the_greeting,
    refused_options_keep_the_connection,
    refused_requests_keep_the_connection,
    block_status_without_a_context_is_refused,
    a_protocol_violation_drops_only_that_client,
}

over_tls! { std::env::var_os(ALL).is_some() =>
    random_and_mutated_input_does_not_affect_other_clients,
    slow_handshakes_are_dropped_in_time_and_paused_clients_stay,
    trickled_payloads_do_not_block_small_requests,
    memory_is_bounded_with_many_busy_clients,
}
