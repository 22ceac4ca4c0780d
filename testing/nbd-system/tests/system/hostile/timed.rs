//! Runs each case with plain clients and with TLS. The fixture limits the good client's latency.

macro_rules! plain_and_over_tls {
    ($($case:ident,)*) => {
        mod plain {$(
            #[test]
            fn $case() {
                crate::hostile::$case();
            }
        )*}

        mod over_tls {$(
            #[test]
            fn $case() {
                crate::hostile::fixture::USES_TLS.set(true);
                crate::hostile::$case();
            }
        )*}
    };
}

plain_and_over_tls! {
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

mod long {
    plain_and_over_tls! {
        random_and_mutated_input_does_not_affect_other_clients,
        slow_handshakes_are_dropped_in_time_and_paused_clients_stay,
        trickled_payloads_do_not_block_small_requests,
        memory_is_bounded_with_many_busy_clients,
    }
}
