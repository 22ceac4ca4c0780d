use super::*;
use crate::golden;
use crate::limits::VOLUME_NAME_BYTES_MAX;
use crate::members::{ReplicaAddresses, decode_registration};
use crate::{ByteRange, Labels};

const GOLDEN: &str = include_str!("../../tests/golden/commands.txt");
const SESSION: SessionId = SessionId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);
const EPOCH: Epoch = Epoch(7);
const VOLUME: VolumeId = VolumeId(0x3_0000_0001);
const OWNER: Owner = Owner { node: 0x1122_3344_5566_7788, incarnation: 5 };

fn registration() -> ReplicaRegistration {
    let addresses =
        ReplicaAddresses { nbd: "a:10809".into(), grpc: "a:7400".into(), http: String::new() };
    ReplicaRegistration { node: "nbd-1-2".parse().unwrap(), directory: 0xd1d2_d3d4, addresses }
}

fn all() -> Vec<(&'static str, Bytes)> {
    let zeroes =
        |seq, no_hole| encode_write_zeroes(SESSION, EPOCH, seq, VOLUME, 512, 1024, no_hole);
    vec![
        ("write", encode_write(SESSION, EPOCH, 9, VOLUME, 4094, b"abcdef")),
        ("trim", encode_trim(SESSION, EPOCH, 10, VOLUME, 65536, 1 << 40)),
        ("write_zeroes", zeroes(11, false)),
        ("write_zeroes_no_hole", zeroes(12, true)),
        ("open_session", encode_open_session(SESSION, EPOCH, VOLUME, OWNER)),
        ("close_session", encode_close_session(SESSION, EPOCH)),
        ("create_volume", encode_create_volume("vol-é", 1 << 30, "a disk").unwrap()),
        ("add_counter", encode_add_counter(-1)),
        ("end_sessions", encode_end_sessions(OWNER)),
        (
            "register_replica",
            encode_register_replica(&registration(), ReplicaId::new(4).unwrap()).unwrap(),
        ),
        ("new_volume", encode_new_volume(&new_volume(&labels())).unwrap()),
        ("update_volume", encode_update_volume(VOLUME, &update(&labels())).unwrap()),
        ("resize_volume", encode_resize_volume(VOLUME, None, 1 << 20, true, 0x0a0b)),
        ("delete_volume", encode_delete_volume(VOLUME, false)),
        ("delete_volume_by_force", encode_delete_volume(VOLUME, true)),
        ("cordon_node", encode_cordon_node(&"nbd-1-2".parse().unwrap(), true)),
        ("set_replacement", encode_set_replacement(replica(3), Some(replica(4)))),
        ("forget_replacement", encode_set_replacement(replica(3), None)),
    ]
}

fn replica(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

fn labels() -> Labels {
    let label = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    [label("env", "prod"), label("app/tier", "é")].into()
}

fn new_volume(labels: &Labels) -> NewVolume<'_> {
    let key = Some(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);
    NewVolume { name: "vol-é", size: 1 << 30, description: "a disk", labels, key, now_ms: 0x0a0b }
}

fn update(labels: &Labels) -> VolumeUpdate<'_> {
    static REMOVED: std::sync::LazyLock<[String; 1]> = std::sync::LazyLock::new(|| ["old".into()]);
    VolumeUpdate {
        description: Some("text"),
        set_labels: Some(labels),
        remove_labels: &*REMOVED,
        now_ms: 0x0a0b,
    }
}

#[test]
fn golden_bytes() {
    for (name, command) in all() {
        assert_eq!(command[..], golden::bytes(GOLDEN, name), "{name}");
    }
}

#[test]
fn commands_round_trip() {
    let commands = all();
    let entry: Vec<u8> = commands.iter().flat_map(|(_, command)| command.to_vec()).collect();
    let decoded: Vec<_> = decode_all(&entry).map(Result::unwrap).collect();
    assert_eq!(decoded.len(), commands.len());
    let write = &decoded[0];
    assert_eq!(entry[write.payload.clone()], *b"abcdef");
    assert_eq!(write.checksums, 64..72);
    let expected = CommandHeader {
        kind: CommandKind::Write,
        no_hole: false,
        force: false,
        with_snapshots: false,
        session: SESSION,
        epoch: EPOCH,
        seq: 9,
        volume: VOLUME,
        offset: 4094,
        length: 6,
    };
    assert_eq!(write.header, expected);
    assert!(!decoded[2].header.no_hole && decoded[3].header.no_hole);
    let body = CreateVolumeBody::decode(&entry[decoded[6].payload.clone()]).unwrap();
    assert_eq!((body.name, body.description), ("vol-é", "a disk"));
    assert_eq!((body.now_ms, body.key, body.labels), (0, 0, Labels::new()));
    assert_eq!(decoded[7].header.length.cast_signed(), -1);
    for owned in [&decoded[4], &decoded[8]] {
        assert_eq!((owned.header.offset, owned.header.length), (OWNER.node, OWNER.incarnation));
    }
    let found = decode_registration(&entry[decoded[9].payload.clone()]);
    assert_eq!(found, Some(registration()));
    let labels = labels();
    let body = CreateVolumeBody::decode(&entry[decoded[10].payload.clone()]).unwrap();
    let new = new_volume(&labels);
    assert_eq!((body.name, body.description), ("vol-é", "a disk"));
    assert_eq!((body.now_ms, body.key), (0x0a0b, new.key.unwrap()));
    assert_eq!((body.fingerprint, &body.labels), (new.fingerprint(), &labels));
    let body = UpdateVolumeBody::decode(&entry[decoded[11].payload.clone()]).unwrap();
    assert_eq!((body.description, &body.set_labels), (Some("text"), &labels));
    assert_eq!(body.remove_labels, ["old"]);
    let resize = &decoded[12].header;
    assert_eq!((resize.length, resize.offset, resize.force), (1 << 20, 0x0a0b, true));
    assert!(!decoded[13].header.force && decoded[14].header.force);
    assert_eq!(entry[decoded[15].payload.clone()], *b"nbd-1-2");
    assert_eq!((decoded[16].header.offset, decoded[16].header.length), (3, 4));
    assert_eq!((decoded[17].header.offset, decoded[17].header.length), (3, 0));
}

#[test]
fn malformed_volume_bodies_are_rejected() {
    let labels = labels();
    let create = encode_new_volume(&new_volume(&labels)).unwrap();
    let body = &create[COMMAND_HEADER_BYTES..];
    let without_tail = 4 + "vol-é".len() + "a disk".len();
    for len in 0..body.len() {
        assert_eq!(CreateVolumeBody::decode(&body[..len]).is_ok(), len == without_tail, "{len}");
    }
    let longer = [body, &[0]].concat();
    assert_eq!(CreateVolumeBody::decode(&longer), Err(CommandError::BadLength));
    let update = encode_update_volume(VOLUME, &update(&labels)).unwrap();
    let body = &update[COMMAND_HEADER_BYTES..];
    for len in 0..body.len() {
        assert!(UpdateVolumeBody::decode(&body[..len]).is_err(), "{len}");
    }
    let nothing = encode_update_volume(VOLUME, &VolumeUpdate::default()).unwrap();
    let nothing = UpdateVolumeBody::decode(&nothing[COMMAND_HEADER_BYTES..]).unwrap();
    assert_eq!((nothing.description, nothing.set_labels.len()), (None, 0));
    let bad = Labels::from([("a b".to_owned(), String::new())]);
    assert_eq!(encode_new_volume(&new_volume(&bad)), Err(CommandError::BadLabels));
    let removed = ["a b".to_owned()];
    let bad = VolumeUpdate { remove_labels: &removed, ..VolumeUpdate::default() };
    assert_eq!(encode_update_volume(VOLUME, &bad), Err(CommandError::BadLabels));
}

#[test]
fn fingerprints_depend_only_on_the_requested_properties() {
    let (some, none) = (labels(), Labels::new());
    let new = new_volume(&some);
    let same = NewVolume { key: None, now_ms: 9, ..new };
    assert_eq!(same.fingerprint(), new.fingerprint(), "the key and the time are ignored");
    let others = [
        NewVolume { name: "vol", ..new },
        NewVolume { size: 4096, ..new },
        NewVolume { description: "a dis", ..new },
        NewVolume { labels: &none, ..new },
    ];
    assert!(others.iter().all(|other| other.fingerprint() != new.fingerprint()));
}

#[test]
fn truncations_are_errors() {
    for (name, command) in all() {
        for len in 1..command.len() {
            let result: Vec<_> = decode_all(&command[..len]).collect();
            assert_eq!(result, [Err(CommandError::Truncated)], "{name} cut at {len}");
        }
    }
}

#[test]
fn invalid_fields_are_rejected() {
    let write = encode_write(SESSION, EPOCH, 9, VOLUME, 4094, b"abcdef");
    let trim = encode_trim(SESSION, EPOCH, 10, VOLUME, 0, 4096);
    let change = |command: &Bytes, at: usize, byte: u8| {
        let mut bytes = command.to_vec();
        bytes[at] = byte;
        decode_all(&bytes).next().unwrap()
    };
    assert_eq!(change(&write, 4, 0), Err(CommandError::UnknownKind(0)));
    assert_eq!(change(&write, 4, 99), Err(CommandError::UnknownKind(99)));
    assert_eq!(change(&write, 5, 1), Err(CommandError::ReservedBits));
    assert_eq!(change(&trim, 5, 2), Err(CommandError::ReservedBits));
    assert_eq!(change(&write, 28, 1), Err(CommandError::ReservedBits));
    assert_eq!(change(&write, 6, 3), Err(CommandError::BadLength));
    assert_eq!(change(&trim, 6, 1), Err(CommandError::BadLength));
    assert_eq!(change(&write, 56, 7), Err(CommandError::BadLength));
    assert_eq!(change(&write, 48, 0), Err(CommandError::BadLength), "one fragment less");
    assert_eq!(change(&write, 56, 0), Err(CommandError::BadRange));
    assert_eq!(change(&write, 59, 1), Err(CommandError::BadRange), "longer than a mutation");
    assert_eq!(change(&trim, 57, 0), Err(CommandError::BadRange));
    let wrapping = encode_trim(SESSION, EPOCH, 10, VOLUME, u64::MAX, 1);
    assert_eq!(decode_all(&wrapping).next(), Some(Err(CommandError::BadRange)));
    assert_eq!(encode_create_volume("", 4096, ""), Err(CommandError::BadName));
    let long = "x".repeat(VOLUME_NAME_BYTES_MAX + 1);
    assert_eq!(encode_create_volume(&long, 4096, ""), Err(CommandError::BadName));
    assert_eq!(encode_create_volume("x", 4096, &long), Err(CommandError::BadName));
    assert_eq!(CreateVolumeBody::decode(b"\x01\0\0\0\xff"), Err(CommandError::BadName));
    assert_eq!(CreateVolumeBody::decode(b"\x02\0\0\0x"), Err(CommandError::BadLength));
    assert_eq!(CreateVolumeBody::decode(b"\x02\0"), Err(CommandError::Truncated));
}

#[test]
fn each_fragment_has_its_own_checksum() {
    let payload: Vec<u8> = (0..=255).cycle().take(20_000).collect();
    for (offset, len) in [(0, 4096), (1, 4096), (4095, 2), (100, 10), (8000, 20_000)] {
        let payload = &payload[..len];
        let command = encode_write(SESSION, EPOCH, 1, VOLUME, offset, payload);
        let decoded = decode_all(&command).next().unwrap().unwrap();
        assert_eq!(decoded.payload.start, write_command_prefix_len(offset, len as u64));
        let mut at = 0;
        for checksum in command[decoded.checksums].chunks(4) {
            let position = to_usize(offset) + at;
            let end = (at + 4096 - position % 4096).min(len);
            assert_eq!(*checksum, crc32c(&payload[at..end]).to_le_bytes());
            at = end;
        }
        assert_eq!(at, len);
    }
}

#[test]
fn registrations_are_bounded() {
    let mut long = registration();
    long.addresses.http = "x".repeat(crate::limits::ADDRESS_BYTES_MAX + 1);
    assert_eq!(
        encode_register_replica(&long, ReplicaId::new(4).unwrap()),
        Err(CommandError::BadName)
    );
    let command = encode_register_replica(&registration(), ReplicaId::new(4).unwrap()).unwrap();
    let body = &command[COMMAND_HEADER_BYTES..];
    for len in 0..body.len() {
        assert_eq!(decode_registration(&body[..len]), None, "{len}");
    }
}

#[test]
fn a_flipped_bit_in_a_payload_is_detected() {
    let write = encode_write(SessionId(1), Epoch(1), 1, VolumeId(1), 4000, &[7; 9000]);
    let trim = encode_trim(SessionId(1), Epoch(1), 2, VolumeId(1), 0, 8192);
    let entry = [&write[..], &trim[..]].concat();
    assert!(is_intact(&entry) && is_intact(&[]));
    let payload = write.len() - 9000;
    for at in [payload, payload + 95, payload + 96, payload + 4192, write.len() - 1] {
        let mut bad = entry.clone();
        bad[at] ^= 1;
        assert!(!is_intact(&bad), "byte {at}");
    }
    assert!(!is_intact(&entry[..entry.len() - 1]));
}

fn parse_all(entry: &[u8]) -> Vec<Option<Command<'_>>> {
    decode_all(entry).map(|command| command.unwrap().parse(entry)).collect()
}

#[test]
fn header_fields_are_parsed_by_kind() {
    let encoded = all();
    let (session, epoch, volume, owner) = (SESSION, EPOCH, VOLUME, OWNER);
    let mutation = |seq, start, end, kind| {
        let range = ByteRange::between(start, end);
        Command::Mutation(Mutation { session, epoch, seq, volume, range, kind })
    };
    let body = |nth: usize| &encoded[nth].1[COMMAND_HEADER_BYTES..];
    let create = |nth| Command::CreateVolume {
        size: 1 << 30,
        body: CreateVolumeBody::decode(body(nth)).unwrap(),
    };
    let now_ms = 0x0a0b;
    let resize = VolumeResize { volume, expected_size: None, size: 1 << 20, force: true, now_ms };
    let expected = [
        mutation(
            9,
            4094,
            4100,
            MutationKind::Write { payload_offset: 72, checksums: &body(0)[..8] },
        ),
        mutation(10, 65536, 65536 + (1 << 40), MutationKind::Trim),
        mutation(11, 512, 1536, MutationKind::WriteZeroes { no_hole: false }),
        mutation(12, 512, 1536, MutationKind::WriteZeroes { no_hole: true }),
        Command::OpenSession { session, epoch, volume, owner },
        Command::CloseSession { session, epoch },
        create(6),
        Command::AddCounter { addend: -1 },
        Command::EndSessions { owner },
        Command::RegisterReplica { id: replica(4), registration: registration() },
        create(10),
        Command::UpdateVolume { volume, now_ms, body: UpdateVolumeBody::decode(body(11)).unwrap() },
        Command::ResizeVolume(resize),
        Command::DeleteVolume { volume, force: false, with_snapshots: false, when_unused: false },
        Command::DeleteVolume { volume, force: true, with_snapshots: false, when_unused: false },
        Command::CordonNode { node: "nbd-1-2".parse().unwrap(), cordoned: true },
        Command::SetReplacement { old: replica(3), new: Some(replica(4)) },
        Command::SetReplacement { old: replica(3), new: None },
    ];
    assert_eq!(encoded.len(), expected.len());
    for ((name, bytes), expected) in encoded.iter().zip(expected) {
        assert_eq!(parse_all(bytes), [Some(expected)], "{name}");
    }
    let conditional = encode_resize_volume(volume, Some(8192), 1 << 20, true, now_ms);
    let expected = Command::ResizeVolume(VolumeResize { expected_size: Some(8192), ..resize });
    assert_eq!(parse_all(&conditional), [Some(expected)]);
}

#[test]
fn an_invalid_body_or_replica_id_does_not_affect_later_commands() {
    let without_body = |kind| encode_header_only(&metadata_header(kind, 1));
    let replica_zero = metadata_header(CommandKind::RegisterReplica, 0);
    for invalid in [
        without_body(CommandKind::CreateVolume),
        without_body(CommandKind::NewVolume),
        without_body(CommandKind::UpdateVolume),
        without_body(CommandKind::CordonNode),
        without_body(CommandKind::RegisterReplica),
        encode_with_body(&replica_zero, &encode_registration(&registration())),
        encode_header_only(&metadata_header(CommandKind::SetReplacement, 0)),
    ] {
        let entry = [invalid, encode_add_counter(1)].concat();
        assert!(is_intact(&entry));
        assert_eq!(parse_all(&entry), [None, Some(Command::AddCounter { addend: 1 })]);
    }
}

#[test]
fn the_commands_of_level_2_keep_their_bytes() {
    let (id, node) = (crate::ClusterId::from_random(0x0102), "n2".parse().unwrap());
    for (name, bytes, command) in [
        (
            "set_cluster_id",
            encode_set_cluster_id(id, true),
            Command::SetClusterId { id, in_all_shards: true },
        ),
        ("bar_node", encode_bar_node(&node, true), Command::BarNode { node, barred: true }),
    ] {
        assert_eq!(bytes[..], golden::bytes(GOLDEN, name), "{name}");
        assert_eq!(decode_all(&bytes).next().unwrap().unwrap().parse(&bytes), Some(command));
    }
}

#[test]
fn the_commands_of_writers_have_the_documented_layout() {
    let (session, volume, owner) = (SESSION, VOLUME, OWNER);
    let (writer, replaces) = (crate::WriterId::new(7), SessionId(9));
    let claim = WriterClaim { session, volume, owner, writer, resumes: true, replaces };
    let claimed = encode_open_writer(&claim);
    assert_eq!((claimed[32], &claimed[64..]), (1, [7, 9].map(u128::to_le_bytes).as_flattened()));
    for (kind, bytes, expected) in [
        (
            19,
            encode_open_reader(session, volume, owner),
            Command::OpenReader { session, volume, owner },
        ),
        (20, claimed, Command::OpenWriter(claim)),
        (
            21,
            encode_hold_right(session, volume, true),
            Command::HoldRight { session, volume, is_held: true },
        ),
    ] {
        let decoded = decode_all(&bytes).next().unwrap().unwrap();
        assert_eq!((bytes[4], decoded.parse(&bytes)), (kind, Some(expected)));
    }
}
