//! The handshake: our client against our server, every order of options, hostile options, and
//! limits.

use bytes::{BufMut, BytesMut};
use nbd_planted::{Fault, plant};
use nbd_proto::constants::{ALLOCATION_CONTEXT_ID, TransmissionFlags, option, option_reply};
use nbd_proto::limits::{
    DESCRIPTION_BYTES_MAX, EXPORT_NAME_BYTES_MAX, LIST_DESCRIPTION_BYTES_MAX, LIST_REPLY_BYTES_MAX,
    META_QUERIES_MAX, OPTION_BYTES_MAX, OPTION_SKIP_BYTES_MAX, OPTIONS_MAX, OPTIONS_PER_EXPORT,
};
use nbd_proto::option::{InfoOption, InfoRequests, MetaContextOption, encode_option};
use nbd_proto::{
    Attached, ClientEvent, ClientGoal, ClientHandshake, ClientHandshakeError, ClientOptions,
    Distance, ExportInfo, ExportName, ExportNameError, ExportRefusal, HandshakeError,
    HandshakeEvent, Locality, Negotiated, ReplyStyle, ResolvePurpose, ServerHandshake, TlsOffer,
};
use proptest::prelude::*;

const STYLES: [ReplyStyle; 3] = [ReplyStyle::Simple, ReplyStyle::Structured, ReplyStyle::Extended];

fn name(text: &str) -> ExportName {
    text.parse().unwrap()
}

fn disk() -> ExportInfo {
    let description = "a volume".to_owned();
    ExportInfo { name: name("disk"), description, size: 1 << 40, read_only: false }
}

/// Resolves an export name. Only `disk` exists, and it is also the default export.
fn lookup(asked: &ExportName) -> Result<ExportInfo, ExportRefusal> {
    match asked.as_str() {
        "" | "disk" => Ok(disk()),
        _ => Err(ExportRefusal::Unknown),
    }
}

/// Answers `event` using [`lookup`].
fn answer_event(server: &mut ServerHandshake, event: HandshakeEvent) -> Option<Negotiated> {
    match event {
        HandshakeEvent::Resolve { name, purpose } => {
            let agreement = (purpose == ResolvePurpose::Attach).then(|| server.agreement());
            let negotiated = server.answer_export(lookup(&name));
            if let Some(Negotiated { replies, allocation_context, .. }) = &negotiated {
                assert_eq!(agreement, Some((*replies, *allocation_context)), "preview differs");
            }
            negotiated
        }
        HandshakeEvent::List => {
            server.answer_list([(name("disk"), "a volume".to_owned())].into_iter());
            None
        }
        HandshakeEvent::StartTls => {
            server.secured();
            None
        }
        HandshakeEvent::Aborted => None,
    }
}

/// A server past the client's flags (fixed newstyle, no zeroes), with an empty output.
fn after_client_flags() -> ServerHandshake {
    offering(TlsOffer::Off)
}

/// Like [`after_client_flags`], for a server that may offer TLS.
fn offering(tls: TlsOffer) -> ServerHandshake {
    let mut server = ServerHandshake::with_tls(tls);
    assert_eq!(server.receive(&mut BytesMut::from(&[0, 0, 0, 3][..])), Ok(None));
    server.take_output();
    server
}

fn option_bytes(option: u32, data: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    encode_option(&mut out, option, data);
    out
}

fn go_data(name: &ExportName) -> BytesMut {
    InfoOption { name: name.clone(), requests: InfoRequests::default() }.encode()
}

fn meta_data(name: &ExportName, queries: &[&str]) -> BytesMut {
    let queries = queries.iter().map(|query| query.as_bytes()).collect();
    MetaContextOption { name: name.clone(), queries }.encode()
}

/// Type and data of every option reply in `output`.
fn replies(output: &[u8]) -> Vec<(u32, Vec<u8>)> {
    let mut rest = output;
    let mut found = Vec::new();
    while !rest.is_empty() {
        assert_eq!(rest[..8], 0x0003_e889_0455_65a9_u64.to_be_bytes());
        let reply = u32::from_be_bytes(rest[12..16].try_into().unwrap());
        let length = u32::from_be_bytes(rest[16..20].try_into().unwrap()) as usize;
        found.push((reply, rest[20..20 + length].to_vec()));
        rest = &rest[20 + length..];
    }
    found
}

/// Sends one option and answers its events. Returns the reply types, and the negotiated result if
/// the handshake ended.
fn exchange(
    server: &mut ServerHandshake,
    option: u32,
    data: &[u8],
) -> (Vec<u32>, Option<Negotiated>) {
    let mut input = option_bytes(option, data);
    let mut negotiated = None;
    while let Some(event) = server.receive(&mut input).unwrap() {
        negotiated = answer_event(server, event);
        if negotiated.is_some() {
            break;
        }
    }
    assert!(input.is_empty());
    let found = replies(&server.take_output());
    (found.into_iter().map(|(reply, _)| reply).collect(), negotiated)
}

/// Runs `check`, which must pass, and must fail with `fault`.
fn holds_unless_planted<T: PartialEq + std::fmt::Debug>(fault: Fault, check: fn() -> T, good: T) {
    assert_eq!(check(), good);
    plant(Some(fault));
    assert_ne!(check(), good, "the test misses {fault:?}");
    plant(None);
}

#[test]
fn starttls_discards_what_was_negotiated_before() {
    let negotiate = || {
        let mut server = offering(TlsOffer::Optional);
        exchange(&mut server, option::EXTENDED_HEADERS, &[]);
        let contexts = meta_data(&name("disk"), &["base:allocation"]);
        exchange(&mut server, option::SET_META_CONTEXT, &contexts);
        assert_eq!(exchange(&mut server, option::STARTTLS, &[]).0, [option_reply::ACK]);
        let negotiated = exchange(&mut server, option::GO, &go_data(&name("disk"))).1.unwrap();
        (negotiated.replies, negotiated.allocation_context)
    };
    holds_unless_planted(Fault::PlaintextStateKept, negotiate, (ReplyStyle::Simple, None));
}

#[test]
fn plain_bytes_behind_starttls_end_the_handshake_unanswered() {
    let inject = || {
        let mut server = offering(TlsOffer::Required);
        let mut input = option_bytes(option::STARTTLS, &[]);
        input.put(option_bytes(option::STRUCTURED_REPLY, &[]));
        (server.receive(&mut input), server.take_output().len())
    };
    let refused = (Err(HandshakeError::PlainAfterStartTls), 0);
    holds_unless_planted(Fault::PlaintextStateKept, inject, refused);
}

#[test]
fn a_server_that_requires_tls_answers_no_plain_option() {
    let answered = || {
        let others = (2..=12).chain([0x4242]);
        let others = others.filter(|other| ![option::STARTTLS, option::ABORT].contains(other));
        let is_answered = |other: &u32| {
            let mut server = offering(TlsOffer::Required);
            let (replies, _) = exchange(&mut server, *other, &go_data(&name("disk")));
            replies != [option_reply::ERR_TLS_REQD] || !server.has_refused_plain()
        };
        others.filter(is_answered).collect::<Vec<_>>()
    };
    holds_unless_planted(Fault::FallbackUnderRequire, answered, Vec::new());
    let by_name =
        || offering(TlsOffer::Required).receive(&mut option_bytes(option::EXPORT_NAME, b"disk"));
    holds_unless_planted(Fault::FallbackUnderRequire, by_name, Err(HandshakeError::TlsRequired));
    let aborted = offering(TlsOffer::Required).receive(&mut option_bytes(option::ABORT, &[]));
    assert_eq!(aborted, Ok(Some(HandshakeEvent::Aborted)));
}

#[test]
fn a_refused_client_can_start_tls_exactly_once() {
    let (mut server, go) = (offering(TlsOffer::Required), go_data(&name("disk")));
    assert_eq!(exchange(&mut server, option::GO, &go).0, [option_reply::ERR_TLS_REQD]);
    assert_eq!(exchange(&mut server, option::STARTTLS, b"x").0, [option_reply::ERR_INVALID]);
    assert_eq!(exchange(&mut server, option::STARTTLS, &[]).0, [option_reply::ACK]);
    assert!(!server.has_refused_plain());
    assert_eq!(exchange(&mut server, option::STARTTLS, &[]).0, [option_reply::ERR_INVALID]);
    assert!(exchange(&mut server, option::GO, &go).1.is_some());
}

/// Exchanges `piece` bytes at a time between client and server until the client has an event.
fn run_handshake(
    client: &mut ClientHandshake,
    server: &mut ServerHandshake,
    piece: usize,
) -> (Result<Option<ClientEvent>, HandshakeError>, Option<Negotiated>) {
    let (mut to_client, mut to_server) = (BytesMut::new(), BytesMut::new());
    let mut negotiated = None;
    loop {
        let mut moved = false;
        let output = server.take_output();
        for bytes in output.chunks(piece) {
            moved = true;
            to_client.put_slice(bytes);
            if let Some(event) = client.receive(&mut to_client).unwrap() {
                // The remaining output belongs to later events, which only listings have.
                let used = bytes.as_ptr() as usize - output.as_ptr() as usize + bytes.len();
                to_client.put_slice(&output[used..]);
                if !matches!(event, ClientEvent::Listed { .. }) {
                    assert!(to_client.is_empty(), "unexpected server output");
                    return (Ok(Some(event)), negotiated);
                }
                while let Some(event) = client.receive(&mut to_client).unwrap() {
                    if event == ClientEvent::ListEnd {
                        return (Ok(Some(event)), negotiated);
                    }
                }
                break;
            }
        }
        let output = client.take_output();
        for bytes in output.chunks(piece) {
            moved = true;
            to_server.put_slice(bytes);
            loop {
                match server.receive(&mut to_server) {
                    Ok(None) => break,
                    Ok(Some(event)) => negotiated = answer_event(server, event),
                    Err(HandshakeError::Ended) if negotiated.is_some() => break,
                    Err(error) => return (Err(error), None),
                }
            }
        }
        if !moved {
            return (Ok(None), negotiated);
        }
    }
}

#[test]
fn client_and_server_agree() {
    // Goal: both sides negotiate the same result for any client options.
    // Method: try every goal, style, info request and export, with several piece sizes.
    let goals = [ClientGoal::Go, ClientGoal::ExportName, ClientGoal::Info];
    let all = InfoRequests { name: true, description: true, block_size: true, locality: false };
    for (goal, replies) in goals.iter().flat_map(|goal| STYLES.map(|style| (*goal, style))) {
        for (allocation_context, info) in
            [(false, InfoRequests::default()), (true, InfoRequests::default()), (true, all)]
        {
            for (export, piece) in [("disk", 1), ("disk", 1000), ("", 3), ("nothing", 1000)] {
                let options =
                    ClientOptions { export: name(export), goal, replies, allocation_context, info };
                let mut client = ClientHandshake::new(options.clone());
                let mut server = ServerHandshake::new();
                let (event, negotiated) = run_handshake(&mut client, &mut server, piece);
                check_agreement(&options, event, negotiated);
            }
        }
    }
}

#[test]
fn the_locality_needs_a_request_and_a_visible_export() {
    let offered = Locality { cluster: u64::MAX, machine: 1, zone: 2, leader: Distance::Far };
    for (export, locality, is_sent) in
        [("disk", true, true), ("disk", false, false), ("hidden", true, false)]
    {
        let mut server = after_client_flags();
        server.offer_locality(Some(offered));
        let requests = InfoRequests { locality, ..InfoRequests::default() };
        let data = InfoOption { name: name(export), requests }.encode();
        let event = server.receive(&mut option_bytes(option::INFO, &data)).unwrap().unwrap();
        answer_event(&mut server, event);
        assert_eq!(
            server.take_output().windows(8).any(|it| it == [0xff_u8; 8]),
            is_sent,
            "{export}"
        );
    }
}

fn check_agreement(
    options: &ClientOptions,
    event: Result<Option<ClientEvent>, HandshakeError>,
    negotiated: Option<Negotiated>,
) {
    let style = match (options.goal, options.replies) {
        (ClientGoal::ExportName, ReplyStyle::Extended) => ReplyStyle::Structured,
        (_, style) => style,
    };
    let export = match event {
        Err(error) => {
            assert_eq!(options.goal, ClientGoal::ExportName);
            assert_eq!(
                (options.export.as_str(), error),
                ("nothing", HandshakeError::ExportRefused)
            );
            return;
        }
        Ok(Some(ClientEvent::Refused { option, error, message })) => {
            assert_eq!(options.export.as_str(), "nothing");
            assert!(option == option::GO || option == option::INFO);
            assert_eq!((error, message.as_str()), (option_reply::ERR_UNKNOWN, "no such export"));
            return;
        }
        Ok(Some(ClientEvent::Attached(Attached { export, replies, allocation_context }))) => {
            let negotiated = negotiated.unwrap();
            assert_eq!((replies, negotiated.replies), (style, style));
            assert_eq!(allocation_context, negotiated.allocation_context);
            let selected = options.allocation_context && style != ReplyStyle::Simple;
            assert_eq!(allocation_context, selected.then_some(ALLOCATION_CONTEXT_ID));
            assert_eq!(negotiated.export, disk());
            export
        }
        Ok(Some(ClientEvent::Described(export))) => {
            assert_eq!((options.goal, negotiated), (ClientGoal::Info, None));
            export
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(export.size, disk().size);
    assert_eq!(export.flags, disk().transmission_flags(style));
    assert_eq!(export.flags.contains(TransmissionFlags::SEND_DF), style != ReplyStyle::Simple);
    if options.goal != ClientGoal::ExportName {
        assert_eq!(export.name, options.info.name.then(|| name("disk")));
        assert_eq!(export.description, options.info.description.then(|| "a volume".to_owned()));
        assert_eq!(export.block_size.is_some(), options.info.block_size);
    }
    if let Some(sizes) = export.block_size {
        assert_eq!((sizes.minimum, sizes.preferred, sizes.payload_max), (1, 4096, 1 << 25));
    }
}

#[test]
fn a_client_lists_describes_and_attaches() {
    // Goal: the handshake continues after each reply, and INFO and GO return the same information.
    for piece in [1, 5, 10_000] {
        let mut client = ClientHandshake::new(ClientOptions {
            export: name(""),
            goal: ClientGoal::List,
            replies: ReplyStyle::Extended,
            allocation_context: true,
            info: InfoRequests { name: true, description: true, block_size: true, locality: false },
        });
        let mut server = ServerHandshake::new();
        let (event, _) = run_handshake(&mut client, &mut server, piece);
        assert_eq!(event, Ok(Some(ClientEvent::ListEnd)));
        client.ask(ClientGoal::Info, name("nothing"));
        let (event, _) = run_handshake(&mut client, &mut server, piece);
        assert!(matches!(event, Ok(Some(ClientEvent::Refused { .. }))));
        client.ask(ClientGoal::Info, name("disk"));
        let (event, _) = run_handshake(&mut client, &mut server, piece);
        let Ok(Some(ClientEvent::Described(described))) = event else { panic!("{event:?}") };
        client.ask(ClientGoal::Go, name("disk"));
        let (event, negotiated) = run_handshake(&mut client, &mut server, piece);
        let Ok(Some(ClientEvent::Attached(attached))) = event else { panic!("{event:?}") };
        assert_eq!(attached.export, described);
        assert_eq!(attached.allocation_context, negotiated.unwrap().allocation_context);
        assert_eq!(client.receive(&mut BytesMut::new()), Err(ClientHandshakeError::Ended));
    }
}

#[test]
fn a_client_aborts() {
    let mut client = ClientHandshake::new(ClientOptions {
        export: name(""),
        goal: ClientGoal::Info,
        replies: ReplyStyle::Simple,
        allocation_context: false,
        info: InfoRequests::default(),
    });
    let mut server = ServerHandshake::new();
    assert!(run_handshake(&mut client, &mut server, 1000).0.unwrap().is_some());
    client.abort();
    let mut to_server = client.take_output();
    assert_eq!(server.receive(&mut to_server), Ok(Some(HandshakeEvent::Aborted)));
    let event = client.receive(&mut server.take_output());
    assert_eq!(event, Ok(Some(ClientEvent::Aborted)));
    assert_eq!(server.receive(&mut to_server), Err(HandshakeError::Ended));
}

/// Options that leave the handshake open, for the test of all orders.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Structured,
    Extended,
    Select,
    SelectOther,
    SelectUnknown,
    ListContexts,
    Unknown,
}

/// Predicts the replies that the specification requires for a sequence of options.
#[derive(Default)]
struct Model {
    replies: ReplyStyle,
    selected: bool,
}

impl Model {
    fn expect(&mut self, step: Step) -> Vec<u32> {
        use option_reply::{
            ACK, ERR_EXT_HEADER_REQD, ERR_INVALID, ERR_UNKNOWN, ERR_UNSUP, META_CONTEXT,
        };
        let chunked = self.replies != ReplyStyle::Simple;
        match step {
            Step::Structured if self.replies == ReplyStyle::Extended => vec![ERR_EXT_HEADER_REQD],
            Step::Structured => {
                self.replies = ReplyStyle::Structured;
                vec![ACK]
            }
            Step::Extended => {
                self.replies = ReplyStyle::Extended;
                vec![ACK]
            }
            Step::Unknown => vec![ERR_UNSUP],
            Step::ListContexts if chunked => vec![META_CONTEXT, ACK],
            Step::ListContexts => vec![ERR_INVALID],
            Step::Select | Step::SelectOther | Step::SelectUnknown => {
                self.selected = false;
                match step {
                    _ if !chunked => vec![ERR_INVALID],
                    Step::SelectUnknown => vec![ERR_UNKNOWN],
                    _ => {
                        self.selected = step == Step::Select;
                        vec![META_CONTEXT, ACK]
                    }
                }
            }
        }
    }
}

fn send(server: &mut ServerHandshake, step: Step) -> Vec<u32> {
    let context = ["base:allocation"];
    let (option, data) = match step {
        Step::Structured => (option::STRUCTURED_REPLY, BytesMut::new()),
        Step::Extended => (option::EXTENDED_HEADERS, BytesMut::new()),
        Step::Unknown => (0xdead_beef, BytesMut::from(&[0; 40][..])),
        Step::Select => (option::SET_META_CONTEXT, meta_data(&name("disk"), &context)),
        // An alias of the same volume counts as a different export name.
        Step::SelectOther => (option::SET_META_CONTEXT, meta_data(&name(""), &context)),
        Step::SelectUnknown => (option::SET_META_CONTEXT, meta_data(&name("nothing"), &context)),
        Step::ListContexts => (option::LIST_META_CONTEXT, meta_data(&name("disk"), &[])),
    };
    exchange(server, option, &data).0
}

#[test]
fn every_order_of_options() {
    // Goal: the replies and the negotiated result depend on the option order as specified.
    // Method: all sequences of up to five of seven options (19,608 of them) against a model.
    let steps = [
        Step::Structured,
        Step::Extended,
        Step::Select,
        Step::SelectOther,
        Step::SelectUnknown,
        Step::ListContexts,
        Step::Unknown,
    ];
    for length in 0..=5 {
        for mut code in 0..steps.len().pow(length) {
            let mut server = after_client_flags();
            let mut model = Model::default();
            let mut sequence = Vec::new();
            for _ in 0..length {
                let step = steps[code % steps.len()];
                code /= steps.len();
                sequence.push(step);
                assert_eq!(send(&mut server, step), model.expect(step), "{sequence:?}");
            }
            let (_, negotiated) = exchange(&mut server, option::GO, &go_data(&name("disk")));
            let negotiated = negotiated.unwrap();
            assert_eq!(negotiated.replies, model.replies, "{sequence:?}");
            let selected = model.selected.then_some(ALLOCATION_CONTEXT_ID);
            assert_eq!(negotiated.allocation_context, selected, "{sequence:?}");
        }
    }
}

#[test]
fn queries_of_metadata_contexts() {
    let (list, set) = (option::LIST_META_CONTEXT, option::SET_META_CONTEXT);
    let cases: [(u32, &[&str], bool); 11] = [
        (list, &[], true),
        (list, &["base:"], true),
        (list, &["base:allocation"], true),
        (list, &["base:unknown", "qemu:dirty-bitmap:x"], false),
        (list, &["base", ""], false),
        (set, &[], false),
        (set, &["base:"], false),
        (set, &["base:allocation"], true),
        (set, &["base:allocation", "base:", "base:allocation"], true),
        (set, &["x-unknown:leaf", "base:ALLOCATION"], false),
        (set, &["qemu:allocation-depth", "base:allocation"], true),
    ];
    for (option, queries, matched) in cases {
        let mut server = after_client_flags();
        send(&mut server, Step::Structured);
        let (found, _) = exchange(&mut server, option, &meta_data(&name("disk"), queries));
        let expected = if matched {
            vec![option_reply::META_CONTEXT, option_reply::ACK]
        } else {
            vec![option_reply::ACK]
        };
        assert_eq!(found, expected, "{queries:?}");
    }
}

#[test]
fn too_many_or_too_long_queries() {
    let mut server = after_client_flags();
    send(&mut server, Step::Structured);
    let select = |server: &mut ServerHandshake, queries: &[&str]| {
        exchange(server, option::SET_META_CONTEXT, &meta_data(&name("disk"), queries)).0
    };
    let most = vec!["base:allocation"; META_QUERIES_MAX];
    assert_eq!(select(&mut server, &most), [option_reply::META_CONTEXT, option_reply::ACK]);
    let more = vec!["base:allocation"; META_QUERIES_MAX + 1];
    assert_eq!(select(&mut server, &more), [option_reply::ERR_TOO_BIG]);
    let long = "x".repeat(4097);
    assert_eq!(select(&mut server, &[&long]), [option_reply::ERR_INVALID]);
    // Each failure has cleared the selection.
    let (_, negotiated) = exchange(&mut server, option::GO, &go_data(&name("disk")));
    assert_eq!(negotiated.unwrap().allocation_context, None);
}

#[test]
fn malformed_data_is_refused_and_the_next_option_is_served() {
    // Goal: the server consumes exactly one option, whatever the lengths inside its data claim.
    // Method: send truncated and padded data, then check that a valid option still works.
    let disk = name("disk");
    let good = [
        (option::INFO, go_data(&disk)),
        (option::LIST_META_CONTEXT, meta_data(&disk, &["base:", "base:allocation"])),
        (option::SET_META_CONTEXT, meta_data(&disk, &["base:", "base:allocation"])),
    ];
    for (option, data) in good {
        let mut server = after_client_flags();
        send(&mut server, Step::Structured);
        for cut in 0..data.len() {
            let (found, _) = exchange(&mut server, option, &data[..cut]);
            assert_eq!(found, [option_reply::ERR_INVALID], "option {option} cut at {cut}");
        }
        // qemu-nbd crashed on 16 trailing bytes that look like an option header.
        for tail in [&b"x"[..], &option_bytes(option::ABORT, b""), &[0; 100]] {
            let (found, _) = exchange(&mut server, option, &[&data[..], tail].concat());
            assert_eq!(found, [option_reply::ERR_INVALID]);
        }
        let (found, _) = exchange(&mut server, option, &data);
        assert_eq!(found.last(), Some(&option_reply::ACK));
    }
}

#[test]
fn wrong_lengths_inside_options_are_refused() {
    let mut server = after_client_flags();
    send(&mut server, Step::Structured);
    for length in [7_u32, 0x7fff_ffff, 0xffff_fffa, u32::MAX] {
        let mut data = BytesMut::new();
        data.put_u32(length);
        data.put_slice(b"disk\0\0");
        for option in [option::INFO, option::GO, option::LIST_META_CONTEXT] {
            let (found, _) = exchange(&mut server, option, &data);
            assert_eq!(found, [option_reply::ERR_INVALID]);
        }
        let mut data = BytesMut::new();
        data.put_u32(4);
        data.put_slice(b"disk");
        data.put_u32(1);
        data.put_u32(length);
        let (found, _) = exchange(&mut server, option::SET_META_CONTEXT, &data);
        assert_eq!(found, [option_reply::ERR_INVALID]);
    }
}

#[test]
fn invalid_names_are_refused() {
    let long = "x".repeat(EXPORT_NAME_BYTES_MAX + 1);
    let cases = [
        (&b"good\0junk"[..], ExportNameError::Nul),
        (&b"\xff\xfe"[..], ExportNameError::NotUtf8),
        (long.as_bytes(), ExportNameError::TooLong { length: long.len() }),
    ];
    for (bytes, error) in cases {
        assert_eq!(ExportName::from_bytes(bytes), Err(error));
        let mut server = after_client_flags();
        let mut data = BytesMut::new();
        data.put_u32(u32::try_from(bytes.len()).unwrap());
        data.put_slice(bytes);
        data.put_u16(0);
        let (found, _) = exchange(&mut server, option::GO, &data);
        assert_eq!(found, [option_reply::ERR_INVALID]);
        let result = server.receive(&mut option_bytes(option::EXPORT_NAME, bytes));
        match error {
            ExportNameError::TooLong { .. } => {
                assert!(matches!(result, Err(HandshakeError::OptionTooLong { option: 1, .. })));
            }
            _ => assert_eq!(result, Err(HandshakeError::InvalidExportName(error))),
        }
    }
    let longest = name(&long[1..]);
    let (found, _) = exchange(&mut after_client_flags(), option::GO, &go_data(&longest));
    assert_eq!(found, [option_reply::ERR_UNKNOWN]);
}

#[test]
fn names_are_never_echoed() {
    // Goal: nothing a client sent comes back in an error (CVE-2020-10761).
    let secret = name("do-not-echo-this");
    let mut server = after_client_flags();
    send(&mut server, Step::Structured);
    for (option, data) in [
        (option::GO, go_data(&secret)),
        (option::INFO, go_data(&secret)),
        (option::SET_META_CONTEXT, meta_data(&secret, &["base:do-not-echo-this"])),
        (option::LIST, BytesMut::from(secret.as_bytes())),
        (99, BytesMut::from(secret.as_bytes())),
    ] {
        let mut input = option_bytes(option, &data);
        if let Some(event) = server.receive(&mut input).unwrap() {
            answer_event(&mut server, event);
        }
        let output = server.take_output();
        assert!(output.windows(11).all(|window| window != b"do-not-echo"));
    }
}

#[test]
fn refusals_have_their_codes() {
    let table = [
        (ExportRefusal::Unknown, option_reply::ERR_UNKNOWN),
        (ExportRefusal::Missing("no such snapshot"), option_reply::ERR_UNKNOWN),
        (ExportRefusal::Policy, option_reply::ERR_POLICY),
        (ExportRefusal::Held("writer 7 holds it".to_owned()), option_reply::ERR_POLICY),
        (ExportRefusal::Shutdown, option_reply::ERR_SHUTDOWN),
        (ExportRefusal::Platform("no leader"), option_reply::ERR_PLATFORM),
    ];
    for (refusal, code) in table {
        let mut server = after_client_flags();
        send(&mut server, Step::Structured);
        for (option, data) in [
            (option::INFO, go_data(&name("disk"))),
            (option::GO, go_data(&name("disk"))),
            (option::SET_META_CONTEXT, meta_data(&name("disk"), &["base:allocation"])),
        ] {
            let event = server.receive(&mut option_bytes(option, &data)).unwrap();
            assert!(matches!(event, Some(HandshakeEvent::Resolve { .. })));
            assert_eq!(server.answer_export(Err(refusal.clone())), None);
            assert_eq!(replies(&server.take_output())[0].0, code);
        }
        let event = server.receive(&mut option_bytes(option::LIST, b"")).unwrap();
        assert_eq!(event, Some(HandshakeEvent::List));
        server.refuse_list(&refusal);
        assert_eq!(replies(&server.take_output())[0].0, code);
    }
}

#[test]
fn duplicate_info_requests_are_answered_once() {
    let mut data = BytesMut::new();
    data.put_u32(4);
    data.put_slice(b"disk");
    data.put_u16(1000);
    for kind in (0..1000_u16).map(|index| index % 6) {
        data.put_u16(kind);
    }
    let (found, _) = exchange(&mut after_client_flags(), option::INFO, &data);
    use option_reply::{ACK, INFO};
    assert_eq!(found, [INFO, INFO, INFO, INFO, ACK]);
}

#[test]
fn bytes_after_the_handshake_stay_in_the_input() {
    // Goal: a client that sends its first requests along with its last option loses none of them.
    for (option, data) in
        [(option::GO, go_data(&name("disk"))), (option::EXPORT_NAME, BytesMut::from("disk"))]
    {
        let mut server = ServerHandshake::new();
        let mut input = BytesMut::from(&[0, 0, 0, 3][..]);
        encode_option(&mut input, option, &data);
        input.put_slice(b"requests");
        let event = server.receive(&mut input).unwrap().unwrap();
        let expected =
            HandshakeEvent::Resolve { name: name("disk"), purpose: ResolvePurpose::Attach };
        assert_eq!(event, expected);
        assert!(answer_event(&mut server, event).is_some());
        assert_eq!(&input[..], b"requests");
        assert_eq!(server.receive(&mut input), Err(HandshakeError::Ended));
        assert_eq!(&input[..], b"requests");
    }
}

#[test]
fn protocol_violations_end_the_handshake() {
    let flags = |bits: u32| BytesMut::from(&bits.to_be_bytes()[..]);
    let unknown = ServerHandshake::new().receive(&mut flags(4));
    assert_eq!(unknown, Err(HandshakeError::UnknownClientFlags { found: 4 }));

    let mut server = after_client_flags();
    let result = server.receive(&mut BytesMut::from("GET / HTTP/1.1\r\n\r\n"));
    let found = u64::from_be_bytes(*b"GET / HT");
    assert_eq!(result, Err(HandshakeError::BadOptionMagic { found }));

    // Without fixed newstyle: nothing but NBD_OPT_EXPORT_NAME.
    for option in [option::GO, option::LIST, option::ABORT, 99] {
        let mut server = ServerHandshake::new();
        let mut input = flags(0);
        encode_option(&mut input, option, b"");
        assert_eq!(server.receive(&mut input), Err(HandshakeError::NotFixedNewstyle { option }));
    }

    let mut server = after_client_flags();
    send(&mut server, Step::Extended);
    let result = server.receive(&mut option_bytes(option::EXPORT_NAME, b"disk"));
    assert_eq!(result, Err(HandshakeError::ExportNameWithExtendedHeaders));

    let mut server = after_client_flags();
    let event = server.receive(&mut option_bytes(option::EXPORT_NAME, b"nothing")).unwrap();
    assert_eq!(answer_event(&mut server, event.unwrap()), None);
    assert!(server.take_output().is_empty());
    let result = server.receive(&mut BytesMut::new());
    assert_eq!(result, Err(HandshakeError::ExportRefused));
}

#[test]
fn the_number_of_options_is_bounded() {
    let mut server = after_client_flags();
    for _ in 0..OPTIONS_MAX {
        assert_eq!(send(&mut server, Step::Unknown), [option_reply::ERR_UNSUP]);
    }
    let result = server.receive(&mut option_bytes(99, b""));
    assert_eq!(result, Err(HandshakeError::TooManyOptions));
}

#[test]
fn a_client_may_describe_every_export_of_a_list() {
    const EXPORTS: u32 = 10_000;
    let mut server = after_client_flags();
    // Repeated listings do not raise the option limit further.
    for _ in 0..3 {
        assert!(server.receive(&mut option_bytes(option::LIST, b"")).unwrap().is_some());
        server.answer_list((0..EXPORTS).map(|index| (name(&index.to_string()), String::new())));
        drop(server.take_output());
    }
    for _ in 3..OPTIONS_MAX + OPTIONS_PER_EXPORT * EXPORTS {
        assert_eq!(send(&mut server, Step::Unknown), [option_reply::ERR_UNSUP]);
    }
    let result = server.receive(&mut option_bytes(99, b""));
    assert_eq!(result, Err(HandshakeError::TooManyOptions));
}

#[test]
fn a_list_that_lacks_exports_ends_with_an_error() {
    let mut server = after_client_flags();
    assert!(server.receive(&mut option_bytes(option::LIST, b"")).unwrap().is_some());
    let known = [(name("disk"), String::new())].into_iter();
    server.answer_incomplete_list(known, &ExportRefusal::Platform("a shard does not answer"));
    let found = replies(&server.take_output());
    let kinds: Vec<_> = found.iter().map(|(kind, _)| *kind).collect();
    assert_eq!(kinds, [option_reply::SERVER, option_reply::ERR_PLATFORM]);
}

#[test]
fn the_length_of_options_is_bounded() {
    // Goal: data is parsed up to the first limit and skipped up to the second. More is fatal.
    for option in [option::GO, option::LIST_META_CONTEXT] {
        let mut server = after_client_flags();
        let (found, _) = exchange(&mut server, option, &vec![0; OPTION_BYTES_MAX]);
        assert_eq!(found, [option_reply::ERR_INVALID]);
        let (found, _) = exchange(&mut server, option, &vec![0; OPTION_BYTES_MAX + 1]);
        assert_eq!(found, [option_reply::ERR_TOO_BIG]);
    }
    for (option, reply) in [
        (option::GO, option_reply::ERR_TOO_BIG),
        (option::LIST, option_reply::ERR_INVALID),
        (option::STARTTLS, option_reply::ERR_INVALID),
        (99, option_reply::ERR_UNSUP),
    ] {
        let mut server = after_client_flags();
        let (found, _) = exchange(&mut server, option, &vec![0; OPTION_SKIP_BYTES_MAX]);
        assert_eq!(found, [reply]);
        let mut input = option_bytes(option, &vec![0; OPTION_SKIP_BYTES_MAX + 1]);
        assert!(matches!(server.receive(&mut input), Err(HandshakeError::OptionTooLong { .. })));
    }
}

#[test]
fn a_list_that_is_too_long_is_cut() {
    let mut server = after_client_flags();
    assert!(server.receive(&mut option_bytes(option::LIST, b"")).unwrap().is_some());
    let long = "d".repeat(DESCRIPTION_BYTES_MAX + 100);
    server.answer_list((0..100_000).map(|index| (name(&index.to_string()), long.clone())));
    let output = server.take_output();
    assert!(output.len() <= LIST_REPLY_BYTES_MAX + 100);
    let found = replies(&output);
    assert_eq!(found.last().unwrap().0, option_reply::ERR_TOO_BIG);
    assert_eq!(found[0].1.len(), 4 + 1 + LIST_DESCRIPTION_BYTES_MAX);
    assert!(found.len() > 4000);
}

#[test]
#[should_panic(expected = "event to be answered")]
fn receive_panics_with_an_unanswered_event() {
    let mut server = after_client_flags();
    let _ = server.receive(&mut option_bytes(option::LIST, b""));
    let _ = server.receive(&mut BytesMut::new());
}

/// Returns a client that has received a greeting and the replies in `script`.
fn scripted(goal: ClientGoal, script: &[(u32, u32, &[u8])]) -> ClientHandshake {
    let mut client = ClientHandshake::new(ClientOptions {
        export: name("disk"),
        goal,
        replies: ReplyStyle::Extended,
        allocation_context: true,
        info: InfoRequests::default(),
    });
    let mut input = ServerHandshake::new().take_output();
    for (option, reply, data) in script {
        nbd_proto::option::encode_option_reply(&mut input, *option, *reply, &[data]);
    }
    assert_eq!(client.receive(&mut input), Ok(None));
    assert!(input.is_empty());
    client
}

#[test]
fn a_client_falls_back_to_export_name() {
    // Goal: the client falls back to NBD_OPT_EXPORT_NAME if the server supports nothing else.
    let unsup = option_reply::ERR_UNSUP;
    let mut client = scripted(
        ClientGoal::Go,
        &[
            (option::EXTENDED_HEADERS, unsup, b""),
            (option::STRUCTURED_REPLY, unsup, b""),
            (option::GO, unsup, b"what?"),
        ],
    );
    let mut input = BytesMut::from(&hex_u64(4096)[..]);
    input.put_slice(&[0, 1]);
    let Ok(Some(ClientEvent::Attached(attached))) = client.receive(&mut input) else { panic!() };
    assert_eq!(attached.replies, ReplyStyle::Simple);
    assert_eq!((attached.export.size, attached.allocation_context), (4096, None));
}

fn hex_u64(value: u64) -> [u8; 8] {
    value.to_be_bytes()
}

#[test]
fn hostile_servers_are_errors() {
    let ack = option_reply::ACK;
    let extended: (u32, u32, &[u8]) = (option::EXTENDED_HEADERS, ack, b"");
    let selected: (u32, u32, &[u8]) = (option::SET_META_CONTEXT, ack, b"");
    let go_info = |data: &[u8]| {
        let mut input = BytesMut::new();
        let info = option_reply::INFO;
        nbd_proto::option::encode_option_reply(&mut input, option::GO, info, &[data]);
        nbd_proto::option::encode_option_reply(&mut input, option::GO, ack, &[]);
        scripted(ClientGoal::Go, &[extended, selected]).receive(&mut input)
    };
    let malformed = Err(ClientHandshakeError::MalformedReply { reply: option_reply::INFO });
    assert_eq!(go_info(b""), malformed);
    assert_eq!(go_info(&[0, 0, 1]), malformed);
    assert_eq!(go_info(&[0; 13]), malformed);
    assert_eq!(go_info(b"\0\x01\xff"), malformed);
    assert_eq!(go_info(&[0, 9, 1, 2, 3]), Err(ClientHandshakeError::MissingExportInfo));
    let huge = [&[0, 0][..], &hex_u64(1 << 63), &[0, 1]].concat();
    assert_eq!(go_info(&huge), Err(ClientHandshakeError::ExportTooLarge { size: 1 << 63 }));

    let reply = |option: u32, reply: u32, length: u32| {
        let mut input = BytesMut::from(&hex_u64(0x0003_e889_0455_65a9)[..]);
        input.put_u32(option);
        input.put_u32(reply);
        input.put_u32(length);
        scripted(ClientGoal::Go, &[extended, selected]).receive(&mut input)
    };
    let (go, length) = (option::GO, u32::MAX);
    assert_eq!(reply(go, 3, length), Err(ClientHandshakeError::ReplyTooLong { length }));
    let wrong = ClientHandshakeError::WrongOption { found: 9, expected: go };
    assert_eq!(reply(9, ack, 0), Err(wrong));
    let unexpected = ClientHandshakeError::UnexpectedReply { option: go, reply: 77 };
    assert_eq!(reply(go, 77, 0), Err(unexpected));
    assert_eq!(reply(go, ack, 0), Err(ClientHandshakeError::MissingExportInfo));

    let mut client = scripted(ClientGoal::Go, &[]);
    let result = client.receive(&mut BytesMut::from(&[0; 20][..]));
    assert_eq!(result, Err(ClientHandshakeError::BadReplyMagic { found: 0 }));
    let mut client = ClientHandshake::new(ClientOptions {
        export: name(""),
        goal: ClientGoal::List,
        replies: ReplyStyle::Simple,
        allocation_context: false,
        info: InfoRequests::default(),
    });
    let mut other = client.receive(&mut BytesMut::from("SSH-2.0-OpenSSH_9.2\r\n"));
    assert_eq!(other, Err(ClientHandshakeError::BadGreeting));
    client = ClientHandshake::new(ClientOptions {
        export: name(""),
        goal: ClientGoal::List,
        replies: ReplyStyle::Simple,
        allocation_context: false,
        info: InfoRequests::default(),
    });
    other = client.receive(&mut BytesMut::from(&b"NBDMAGICIHAVEOPT\0\0"[..]));
    assert_eq!(other, Err(ClientHandshakeError::NotFixedNewstyle));
}

#[test]
fn a_client_reports_that_tls_is_required() {
    let mut client = scripted(ClientGoal::Go, &[]);
    let mut input = BytesMut::new();
    let (extended, error) = (option::EXTENDED_HEADERS, option_reply::ERR_TLS_REQD);
    nbd_proto::option::encode_option_reply(&mut input, extended, error, &[b"use TLS"]);
    let refused = ClientEvent::Refused { option: extended, error, message: "use TLS".to_owned() };
    assert_eq!(client.receive(&mut input), Ok(Some(refused)));
}

proptest! {
    #[test]
    fn option_data_round_trips(
        text in "[^\0]{0,60}",
        asked: (bool, bool, bool, bool),
        queries in prop::collection::vec("[a-z:]{0,20}", 0..META_QUERIES_MAX),
    ) {
        let (_, description, block_size, locality) = asked;
        let requests = InfoRequests { name: asked.0, description, block_size, locality };
        let info = InfoOption { name: name(&text), requests };
        prop_assert_eq!(InfoOption::decode(&info.encode()), Ok(info));
        let queries = queries.iter().map(|query| query.as_bytes()).collect();
        let meta = MetaContextOption { name: name(&text), queries };
        let encoded = meta.encode();
        prop_assert_eq!(MetaContextOption::decode(&encoded), Ok(meta.clone()));
    }

    #[test]
    fn hostile_bytes_never_break_the_handshake(data in prop::collection::vec(any::<u8>(), 0..300)) {
        nbd_proto::fuzzing::handshake(&data);
        nbd_proto::fuzzing::transmission(&data);
        nbd_proto::fuzzing::client(&data);
    }
}

/// A client that wants TLS, and the greeting followed by `reply` to `NBD_OPT_STARTTLS`.
fn tls_client(reply: u32) -> (ClientHandshake, BytesMut) {
    let client = ClientHandshake::with_tls(ClientOptions {
        export: name("disk"),
        goal: ClientGoal::Go,
        replies: ReplyStyle::Extended,
        allocation_context: true,
        info: InfoRequests::default(),
    });
    let mut input = ServerHandshake::new().take_output();
    nbd_proto::option::encode_option_reply(&mut input, option::STARTTLS, reply, &[]);
    (client, input)
}

#[test]
fn a_tls_client_negotiates_nothing_in_plain_text() {
    let (mut client, mut input) = tls_client(option_reply::ACK);
    assert_eq!(client.receive(&mut input), Ok(Some(ClientEvent::StartTls)));
    let mut expected = BytesMut::from(&[0, 0, 0, 3][..]);
    encode_option(&mut expected, option::STARTTLS, &[]);
    assert_eq!(client.take_output(), expected);

    client.secured();
    expected.clear();
    encode_option(&mut expected, option::EXTENDED_HEADERS, &[]);
    assert_eq!(client.take_output(), expected);
}

#[test]
fn a_tls_client_refuses_plain_bytes_behind_the_agreement() {
    let refused = Err(ClientHandshakeError::PlainAfterStartTls);
    let (mut client, mut input) = tls_client(option_reply::ACK);
    input.put_u8(0);
    assert_eq!(client.receive(&mut input), refused);

    let (mut client, mut input) = tls_client(option_reply::ACK);
    assert_eq!(client.receive(&mut input), Ok(Some(ClientEvent::StartTls)));
    input.put_u8(0);
    assert_eq!(client.receive(&mut input), refused);
}

#[test]
fn a_tls_client_never_falls_back() {
    for error in [option_reply::ERR_UNSUP, option_reply::ERR_POLICY, option_reply::ERR_INVALID] {
        let (mut client, mut input) = tls_client(error);
        assert_eq!(client.receive(&mut input), Err(ClientHandshakeError::TlsRefused { error }));
    }
    // Without the flag for fixed newstyle, a plain client would send the export name at once.
    let (mut client, mut input) = tls_client(option_reply::ACK);
    input[17] = 0;
    assert_eq!(client.receive(&mut input), Err(ClientHandshakeError::NotFixedNewstyle));
    assert_eq!(client.take_output().len(), 4);
}
