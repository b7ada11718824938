//! The wire code in `src/gen` is generated from `raftlock/v1/*.proto` and checked in, so that nobody who builds
//! RaftLock or its SDK needs protoc. This test generates it anew and fails when the two differ.
//! `UPDATE_GENERATED=1 cargo test -p raftlock-proto --features generate` writes what it made.
#![cfg(feature = "generate")]

use std::fs;
use std::path::Path;

use prost::Message;
use protox::prost_reflect::{DescriptorPool, EnumValueDescriptor, FieldDescriptor, MethodDescriptor};

#[test]
fn generated_code_is_what_the_proto_files_say() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let scratch = tempfile::tempdir().expect("a temporary folder");
    generate(root, scratch.path());

    let checked_in = root.join("src/gen");
    for entry in fs::read_dir(scratch.path()).expect("just written") {
        let made = entry.expect("just written").path();
        let name = made.file_name().expect("a file has a name");
        let kept = checked_in.join(name);
        let made_bytes = fs::read(&made).expect("just written");
        assert!(!made_bytes.is_empty(), "{name:?} came out empty");
        if std::env::var_os("UPDATE_GENERATED").is_some() {
            fs::write(&kept, &made_bytes).expect("src/gen can be written");
            continue;
        }
        let kept_bytes = fs::read(&kept).unwrap_or_default();
        assert!(
            kept_bytes == made_bytes,
            "{} is not what the .proto files give; run `UPDATE_GENERATED=1 cargo test -p raftlock-proto --features \
             generate`",
            kept.display()
        );
    }
}

fn generate(root: &Path, out: &Path) {
    let descriptors = protox::compile(["raftlock/v1/raftlock.proto", "raftlock/v1/peer.proto"], [root])
        .expect("the .proto files compile");
    let pool =
        DescriptorPool::from_file_descriptor_set(descriptors.clone()).expect("they refer to each other");
    fs::write(out.join("wire"), lines(&pool)).expect("a temporary folder can be written");
    // Reflection serves only the public file, and needs no comments. The descriptor is written by hand because
    // tonic-prost-build writes none when it is given compiled files.
    let mut public = descriptors.clone();
    public.file.retain(|file| !file.name().ends_with("peer.proto"));
    for file in &mut public.file {
        file.source_code_info = None;
    }
    fs::write(out.join("descriptor.bin"), public.encode_to_vec()).expect("a temporary folder can be written");
    tonic_prost_build::configure()
        .out_dir(out)
        .bytes(".")
        .btree_map(".")
        .codec_path("crate::WireCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)
        .expect("the wire code can be generated");
    let file = out.join("raftlock.v1.rs");
    let code = fs::read_to_string(&file).expect("just written");
    fs::write(file, LATER_METHODS.into_iter().fold(with_boxed_batch_stream(code), with_default))
        .expect("it can be written");
}

/// Methods that the first release did not have. Programs that implement its services, such as fakes in tests, must compile without them.
const LATER_METHODS: [&str; 5] = ["history", "teams", "batch", "annotate", "set_log_level"];

/// Replaces the associated type of `Batch`, which cannot have a default, by a boxed stream.
fn with_boxed_batch_stream(mut code: String) -> String {
    const BOXED: &str = "tonic::codegen::BoxStream<super::BatchResponse>";
    let begin = code
        .find("        /// Server streaming response type for the Batch method.")
        .expect("the trait has it");
    let end = begin + code[begin..].find(";\n").expect("the declaration ends") + 2;
    code.replace_range(begin..end, "");
    code.replace("Self::BatchStream", BOXED).replace("T::BatchStream", BOXED)
}

/// Gives a method of a service's trait a body. tonic's own option for that would change the types of all streams.
fn with_default(mut code: String, method: &str) -> String {
    let begin = code.find(&format!("  async fn {method}(")).expect("a trait has it");
    let end = begin + code[begin..].find(';').expect("it has no body");
    code.replace_range(
        end..=end,
        &format!(" {{\n            Err(tonic::Status::unimplemented({method:?}))\n        }}"),
    );
    code
}

/// A line for each field, enum value and method, with all that the other side must know of it. A test in `tests/harness/src/released.rs`
/// compares them with those of the released version.
fn lines(pool: &DescriptorPool) -> String {
    let fields = pool.all_messages().flat_map(|message| {
        let line = |field: FieldDescriptor| {
            let (name, number, kind) = (field.full_name(), field.number(), field.kind());
            let choice = field.containing_oneof().map(|choice| format!(" in {}", choice.name()));
            format!("{name} = {number}: {:?} {kind:?}{}\n", field.cardinality(), choice.unwrap_or_default())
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
            let (asks, answers) =
                (streams(method.is_client_streaming()), streams(method.is_server_streaming()));
            let (input, output) = (method.input(), method.output());
            format!("{}({asks}{}) {answers}{}\n", method.full_name(), input.full_name(), output.full_name())
        };
        service.methods().map(line).collect::<Vec<_>>()
    });
    let mut lines: Vec<String> = fields.chain(values).chain(methods).collect();
    lines.sort();
    lines.concat()
}
