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
    let file = out.join("raftlock.v1.rs");
    let code = fs::read_to_string(&file).expect("just written");
    fs::write(file, LATER_METHODS.into_iter().fold(with_boxed_batch_stream(code), with_default))
        .expect("it can be written");
}

/// Methods added after the first release. They get default bodies, so that existing service
/// implementations, such as test fakes, still compile.
const LATER_METHODS: [&str; 5] = ["history", "teams", "batch", "annotate", "set_log_level"];

/// Replaces the associated stream type of `Batch` with a boxed stream. An associated type cannot
/// have a default, so existing service implementations would not compile without defining it.
fn with_boxed_batch_stream(mut code: String) -> String {
    const BOXED: &str = "tonic::codegen::BoxStream<super::BatchResponse>";
    let begin = code
        .find("        /// Server streaming response type for the Batch method.")
        .expect("the trait has it");
    let end = begin + code[begin..].find(";\n").expect("the declaration ends") + 2;
    code.replace_range(begin..end, "");
    code.replace("Self::BatchStream", BOXED).replace("T::BatchStream", BOXED)
}

/// Adds a default body to a service trait's method. tonic's own option for default stubs would
/// change the types of all streams.
fn with_default(mut code: String, method: &str) -> String {
    let begin = code.find(&format!("  async fn {method}(")).expect("a trait has it");
    let end = begin + code[begin..].find(';').expect("it has no body");
    code.replace_range(
        end..=end,
        &format!(" {{\n            Err(tonic::Status::unimplemented({method:?}))\n        }}"),
    );
    code
}

/// Describes the wire format, with one line per field, enum value and method. A test in
/// `tests/harness/src/released.rs` compares these lines with those of the released version.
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
