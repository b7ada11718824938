//! The code in `src/gen` is generated from `raftlock/v1/*.proto` and checked in, so that building
//! RaftLock or its SDK does not require protoc. This test regenerates the code and fails if the
//! checked-in copy differs. `UPDATE_GENERATED=1 cargo test -p raftlock-proto --features generate`
//! updates the checked-in copy.
#![cfg(feature = "generate")]

use std::fs;
use std::path::Path;

use prost::Message;
use protox::prost_reflect::{
    DescriptorPool, EnumValueDescriptor, FieldDescriptor, MethodDescriptor,
};

#[test]
fn generated_code_matches_the_proto_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let scratch = tempfile::tempdir().expect("a temporary directory");
    generate(root, scratch.path());

    let checked_in = root.join("src/gen");
    for entry in fs::read_dir(scratch.path()).expect("just written") {
        let generated = entry.expect("just written").path();
        let name = generated.file_name().expect("a file has a name");
        let kept = checked_in.join(name);
        let generated_bytes = fs::read(&generated).expect("just written");
        assert!(!generated_bytes.is_empty(), "{name:?} came out empty");
        if std::env::var_os("UPDATE_GENERATED").is_some() {
            fs::write(&kept, &generated_bytes).expect("src/gen can be written");
            continue;
        }
        let kept_bytes = fs::read(&kept).unwrap_or_default();
        assert!(
            kept_bytes == generated_bytes,
            "{} does not match the .proto files; run `UPDATE_GENERATED=1 cargo test -p raftlock-proto --features \
             generate`",
            kept.display()
        );
    }
}

fn generate(root: &Path, out: &Path) {
    let descriptors =
        protox::compile(["raftlock/v1/raftlock.proto", "raftlock/v1/peer.proto"], [root])
            .expect("the .proto files compile");
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())
        .expect("they refer to each other");
    fs::write(out.join("wire"), lines(&pool)).expect("a writable directory");
    // Reflection serves only the public file, and needs no comments. The descriptor is written here
    // because tonic-prost-build does not write one when it is given compiled files.
    let mut public = descriptors.clone();
    public.file.retain(|file| !file.name().ends_with("peer.proto"));
    for file in &mut public.file {
        file.source_code_info = None;
    }
    fs::write(out.join("descriptor.bin"), public.encode_to_vec()).expect("a writable directory");
    tonic_prost_build::configure()
        .out_dir(out)
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::WireCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)
        .expect("the wire code can be generated");
}

/// Describes the wire format, with one line per field, enum value and method. A test in
/// `tests/harness/src/released.rs` compares these lines with those of the previous release.
fn lines(pool: &DescriptorPool) -> String {
    let fields = pool.all_messages().flat_map(|message| {
        let line = |field: FieldDescriptor| {
            let (name, number, kind) = (field.full_name(), field.number(), field.kind());
            let choice = field.containing_oneof().map(|choice| format!(" in {}", choice.name()));
            format!(
                "{name} = {number}: {:?} {kind:?}{}\n",
                field.cardinality(),
                choice.unwrap_or_default()
            )
        };
        message.fields().map(line).collect::<Vec<_>>()
    });
    let values = pool.all_enums().flat_map(|kind| {
        let line = |value: EnumValueDescriptor| {
            format!("{} {} = {}\n", kind.full_name(), value.name(), value.number())
        };
        kind.values().map(line).collect::<Vec<_>>()
    });
    let methods = pool.services().flat_map(|service| {
        let streams = |is_stream: bool| if is_stream { "stream " } else { "" };
        let line = |method: MethodDescriptor| {
            let (request, response) =
                (streams(method.is_client_streaming()), streams(method.is_server_streaming()));
            let (input, output) = (method.input(), method.output());
            format!(
                "{}({request}{}) {response}{}\n",
                method.full_name(),
                input.full_name(),
                output.full_name()
            )
        };
        service.methods().map(line).collect::<Vec<_>>()
    });
    let mut lines: Vec<String> = fields.chain(values).chain(methods).collect();
    lines.sort();
    lines.concat()
}
