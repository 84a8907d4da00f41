//! The messages and services in `proto/`.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::Result;
use protox::{
    Compiler,
    prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MethodDescriptor},
};
use quipu_tests::{compatibility::Snapshot, repository};

/// Clients depend on the names in this package. Other packages are stored or sent between nodes, so
/// only their encoding matters.
const PUBLIC: &str = "quipu.v1";

fn open_all(compiler: &mut Compiler, path: &Path) -> Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            open_all(compiler, &entry?.path())?;
        }
    } else if path.extension().is_some_and(|it| it == "proto") {
        compiler.open_file(path)?;
    }
    Ok(())
}

fn descriptors() -> Result<DescriptorPool> {
    let root = repository().join("proto").canonicalize()?;
    let mut compiler = Compiler::new([&root])?;
    open_all(&mut compiler, &root)?;
    Ok(compiler.descriptor_pool())
}

fn method_line(method: &MethodDescriptor) -> String {
    let stream = |is_stream| if is_stream { "stream " } else { "" };
    format!(
        "rpc {}({}{}) {}{}",
        method.full_name(),
        stream(method.is_client_streaming()),
        method.input().full_name(),
        stream(method.is_server_streaming()),
        method.output().full_name(),
    )
}

fn field_line(field: &FieldDescriptor) -> String {
    let message = field.parent_message();
    let place = format!("field {} {}", message.full_name(), field.number());
    let label = match field.containing_oneof() {
        Some(_) if field.field_descriptor_proto().proto3_optional() => "optional ",
        Some(_) => "oneof ",
        None if field.is_list() || field.is_map() => "repeated ",
        None => "",
    };
    match field.kind() {
        kind if message.package_name() == PUBLIC => {
            let names = format!("{} {}", field.name(), field.json_name());
            format!("{place} {label}{kind:?} {names}")
        }
        Kind::Message(_) => format!("{place} {label}message"),
        Kind::Enum(_) => format!("{place} {label}enum"),
        scalar => format!("{place} {label}{scalar:?}"),
    }
}

#[test]
fn messages_and_services_only_grow() -> Result<()> {
    let pool = descriptors()?;
    let mut lines = BTreeSet::new();
    for service in pool.services() {
        lines.extend(service.methods().map(|it| method_line(&it)));
    }
    for message in pool.all_messages() {
        lines.extend(message.fields().map(|it| field_line(&it)));
    }
    for values in pool.all_enums() {
        for value in values.values() {
            let place = format!("enum {} {}", values.full_name(), value.number());
            lines.insert(match values.package_name() {
                PUBLIC => format!("{place} {}", value.name()),
                _ => place,
            });
        }
    }
    Snapshot::read("grpc.txt")?.check(&lines)
}
