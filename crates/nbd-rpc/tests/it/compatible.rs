//! Keeps the protocol compatible between versions. `/proto` may gain messages, fields, values and
//! calls. A removed field or value must have its number reserved.
//!
//! The baseline is a descriptor set (`proto/cinderblock.v1.binpb`). `CINDERBLOCK_BLESS=1` updates
//! the baseline if the change is compatible. An incompatible change needs a new package,
//! `cinderblock.v2`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    FileDescriptorSet,
};

fn proto() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto")
}

/// Compiles the current `/proto`, without comments.
fn now() -> FileDescriptorSet {
    let mut files: Vec<PathBuf> = fs::read_dir(proto().join("cinderblock/v1"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "proto"))
        .collect();
    files.sort();
    let mut set = protox::compile(&files, [proto()]).unwrap();
    set.file.iter_mut().for_each(|file| file.source_code_info = None);
    set
}

/// The definitions and reserved numbers of a descriptor set, by fully qualified name.
#[derive(Debug, Default)]
struct Schema {
    /// Messages and enumerations.
    types: BTreeMap<String, ()>,
    /// Fields by message and number; values by enumeration and number.
    members: BTreeMap<(String, i32), String>,
    /// Reserved number ranges: type, start and exclusive end.
    reserved: Vec<(String, i32, i32)>,
    /// The signature of each call.
    calls: BTreeMap<String, String>,
}

impl Schema {
    fn of(set: &FileDescriptorSet) -> Self {
        let mut schema = Self::default();
        set.file.iter().for_each(|file| schema.file(file));
        schema
    }

    fn file(&mut self, file: &FileDescriptorProto) {
        let package = file.package().to_owned();
        file.message_type.iter().for_each(|message| self.message(&package, message));
        file.enum_type.iter().for_each(|values| self.values(&package, values));
        for service in &file.service {
            for call in &service.method {
                let stream = |is: bool| if is { "stream " } else { "" };
                let signature = format!(
                    "{}{} -> {}{}",
                    stream(call.client_streaming()),
                    call.input_type(),
                    stream(call.server_streaming()),
                    call.output_type(),
                );
                self.calls
                    .insert(format!("{package}.{}/{}", service.name(), call.name()), signature);
            }
        }
    }

    fn message(&mut self, within: &str, message: &DescriptorProto) {
        let name = format!("{within}.{}", message.name());
        self.types.insert(name.clone(), ());
        for field in &message.field {
            self.members.insert((name.clone(), field.number()), signature(message, field));
        }
        for range in &message.reserved_range {
            self.reserved.push((name.clone(), range.start(), range.end()));
        }
        message.nested_type.iter().for_each(|nested| self.message(&name, nested));
        message.enum_type.iter().for_each(|values| self.values(&name, values));
    }

    fn values(&mut self, within: &str, values: &EnumDescriptorProto) {
        let name = format!("{within}.{}", values.name());
        self.types.insert(name.clone(), ());
        for value in &values.value {
            self.members.insert((name.clone(), value.number()), value.name().to_owned());
        }
        for range in &values.reserved_range {
            // The reserved ranges of enums include their end.
            self.reserved.push((name.clone(), range.start(), range.end() + 1));
        }
    }

    fn is_reserved(&self, name: &str, number: i32) -> bool {
        self.reserved.iter().any(|(of, start, end)| of == name && (*start..*end).contains(&number))
    }
}

/// Describes a field's wire format and its name, on which code depends.
fn signature(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    // Protobuf represents an optional field as a oneof with a single member.
    let oneof = field.oneof_index.and_then(|index| usize::try_from(index).ok());
    let oneof = oneof.map(|index| message.oneof_decl[index].name().to_owned());
    format!(
        "{} {:?} {:?} {} {}",
        field.name(),
        field.r#type(),
        field.label(),
        field.type_name(),
        oneof.unwrap_or_default(),
    )
}

/// Lists the incompatible changes from `before` to `now`.
fn breaking_changes(before: &Schema, now: &Schema) -> Vec<String> {
    let mut found = Vec::new();
    for name in before.types.keys().filter(|name| !now.types.contains_key(*name)) {
        found.push(format!("{name} is gone"));
    }
    for ((name, number), signature) in &before.members {
        match now.members.get(&(name.clone(), *number)) {
            Some(now) if now == signature => {}
            Some(now) => found.push(format!("{name}, {number}: was {signature}, is {now}")),
            None if now.is_reserved(name, *number) || !now.types.contains_key(name) => {}
            None => found.push(format!("{name}, {number} ({signature}) is gone and not reserved")),
        }
    }
    for (name, number) in now.members.keys().filter(|(name, n)| before.is_reserved(name, *n)) {
        found.push(format!("{name}, {number} is used again"));
    }
    for (name, start, end) in &before.reserved {
        if (*start..*end).any(|number| {
            !now.is_reserved(name, number) && !now.members.contains_key(&(name.clone(), number))
        }) && now.types.contains_key(name)
        {
            found.push(format!("{name}, {start} to {end}: no longer reserved"));
        }
    }
    for (name, signature) in &before.calls {
        match now.calls.get(name) {
            Some(now) if now == signature => {}
            Some(now) => found.push(format!("{name}: was {signature}, is {now}")),
            None => found.push(format!("{name} is gone")),
        }
    }
    found
}

#[test]
fn proto_is_compatible_with_the_baseline() {
    let stored = proto().join("cinderblock.v1.binpb");
    let before = fs::read(&stored).unwrap_or_default();
    let before = FileDescriptorSet::decode(before.as_slice()).unwrap();
    let now = now();
    let found = breaking_changes(&Schema::of(&before), &Schema::of(&now));
    assert!(found.is_empty(), "{}", found.join("\n"));
    if std::env::var_os("CINDERBLOCK_BLESS").is_some() {
        fs::write(&stored, now.encode_to_vec()).unwrap();
    } else {
        assert!(
            before == now,
            "/proto has additions: update the baseline with CINDERBLOCK_BLESS=1"
        );
    }
}

// Goal: the compatibility check detects changes that would break old nodes.
#[test]
fn every_kind_of_breaking_change_is_detected() {
    let baseline = now();
    let noticed = |what: &str, change: &dyn Fn(&mut FileDescriptorSet)| {
        let mut changed = baseline.clone();
        change(&mut changed);
        let found = breaking_changes(&Schema::of(&baseline), &Schema::of(&changed));
        assert!(!found.is_empty(), "{what} is not noticed");
    };
    fn message<'a>(set: &'a mut FileDescriptorSet, name: &str) -> &'a mut DescriptorProto {
        let mut messages = set.file.iter_mut().flat_map(|file| &mut file.message_type);
        messages.find(|message| message.name() == name).unwrap()
    }
    noticed("a message gone", &|set| {
        set.file.iter_mut().for_each(|file| file.message_type.retain(|m| m.name() != "Volume"));
    });
    noticed("a field gone", &|set| drop(message(set, "Volume").field.remove(2)));
    noticed("another type", &|set| {
        message(set, "Volume").field[2].set_type(prost_types::field_descriptor_proto::Type::Sint64)
    });
    noticed("another name", &|set| message(set, "Volume").field[2].name = Some("bytes".into()));
    noticed("another number", &|set| message(set, "Volume").field[2].number = Some(77));
    noticed("a field that is repeated", &|set| {
        message(set, "Volume").field[2]
            .set_label(prost_types::field_descriptor_proto::Label::Repeated)
    });
    noticed("a value gone", &|set| {
        let mut values = set.file.iter_mut().flat_map(|file| &mut file.enum_type);
        values.find(|values| values.name() == "Conflict").unwrap().value.pop();
    });
    noticed("a call gone", &|set| {
        let mut services = set.file.iter_mut().flat_map(|file| &mut file.service);
        services.find(|service| service.name() == "Control").unwrap().method.pop();
    });
    noticed("a call that streams", &|set| {
        let mut services = set.file.iter_mut().flat_map(|file| &mut file.service);
        let control = services.find(|service| service.name() == "Control").unwrap();
        control.method[0].server_streaming = Some(true);
    });

    // Adding a field is compatible. So is removing a field and reserving its number.
    let mut changed = baseline.clone();
    let volume = message(&mut changed, "Volume");
    let gone = volume.field.remove(3).number();
    volume.reserved_range.push(prost_types::descriptor_proto::ReservedRange {
        start: Some(gone),
        end: Some(gone + 1),
    });
    let mut new = volume.field[0].clone();
    (new.name, new.number) = (Some("new".to_owned()), Some(99));
    volume.field.push(new);
    assert_eq!(breaking_changes(&Schema::of(&baseline), &Schema::of(&changed)), [""; 0]);
    // Reusing the reserved number is incompatible.
    assert!(!breaking_changes(&Schema::of(&changed), &Schema::of(&baseline)).is_empty());
}
