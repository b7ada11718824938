//! Generates `docs/reference/api.md` from the comments in `raftlock.proto`.

use raftlock_harness::manual::{anchor, commented_lines, escaped, keep_current, read, table};

const PROTO: &str = "proto/raftlock/v1/raftlock.proto";

const INTRODUCTION: &str = "# API reference

The client port (50051) serves these methods over gRPC. It also serves the unary methods and `Watch` as JSON, at
`POST /raftlock.v1.SERVICE/METHOD`, with field names in camelCase and 64-bit integers as strings.
[Other languages](../guides/other-languages.md) has examples, and [Writing a client](../../client/WRITING-A-CLIENT.md) has the rules that a client must follow.
[Errors](errors.md) lists the error reasons and HTTP statuses.

";

/// A service, message or enum.
struct Definition {
    kind: String,
    /// The name, prefixed with the parent's name if the definition is nested.
    name: String,
    comment: String,
    /// The declaration and comment of each method, field or value.
    members: Vec<(String, String)>,
}

fn definitions(proto: &str) -> Vec<Definition> {
    let mut all: Vec<Definition> = Vec::new();
    // For each open brace: the index of its definition, and its name if it is a oneof.
    let mut open: Vec<(usize, Option<&str>)> = Vec::new();
    for (line, comment) in commented_lines(proto, "//") {
        match (&line.split(' ').collect::<Vec<_>>()[..], open.last().copied()) {
            ([kind @ ("service" | "message" | "enum"), name, braces], parent) => {
                let name =
                    parent.map_or(name.to_string(), |(at, _)| format!("{}.{name}", all[at].name));
                open.extend((*braces == "{").then_some((all.len(), None)));
                all.push(Definition { kind: kind.to_string(), name, comment, members: Vec::new() });
            }
            (["oneof", name, "{"], Some((at, _))) => {
                all[at].comment += &format!("\n\nOneof `{name}`: {comment}");
                open.push((at, Some(name)));
            }
            (["}"], _) => drop(open.pop()),
            ([""] | ["reserved", ..], _) | (_, None) => {}
            (_, Some((at, oneof))) => {
                assert!(
                    !comment.is_empty(),
                    "{PROTO}: `{line}` in {} needs a comment, for the reference",
                    all[at].name
                );
                let comment =
                    oneof.map_or(comment.clone(), |name| format!("{comment} (oneof `{name}`)"));
                all[at].members.push((line.trim_end_matches(';').to_owned(), comment));
            }
        }
    }
    all
}

/// A type such as `repeated LockHolder`, linked to its definition. `scope` is the message that uses
/// the type.
fn linked(declared: &str, scope: &str, all: &[Definition]) -> String {
    let name = declared.rsplit(' ').next().unwrap_or(declared);
    let find = |name: &str| all.iter().find(|definition| definition.name == name);
    match find(&format!("{scope}.{name}")).or_else(|| find(name)) {
        Some(definition) => format!("[`{declared}`](#{})", anchor(&definition.name)),
        None => format!("`{declared}`"),
    }
}

fn section(definition: &Definition, all: &[Definition]) -> String {
    let Definition { kind, name, comment, members } = definition;
    let link = |declared: &str| linked(declared, name, all);
    let method = |(line, comment): &(String, String)| {
        let parts: Vec<&str> = line.trim_start_matches("rpc ").split(['(', ')']).collect();
        [format!("`{}`", parts[0]), link(parts[1]), link(parts[3]), comment.clone()]
    };
    let value = |(line, comment): &(String, String)| {
        let (value, number) = line.split_once(" = ").expect("an enum value");
        [format!("`{value}`"), number.to_owned(), comment.clone()]
    };
    let field = |(line, comment): &(String, String)| {
        let (declared, field) =
            line.split(" = ").next().and_then(|left| left.rsplit_once(' ')).expect("a field");
        [format!("`{field}`"), link(declared), comment.clone()]
    };
    let members = match kind.as_str() {
        _ if members.is_empty() => "No fields.\n\n".to_owned(),
        "service" => {
            table(["Method", "Request", "Response", "Description"], members.iter().map(method))
        }
        "enum" => table(["Value", "Number", "Description"], members.iter().map(value)),
        _ => table(["Field", "Type", "Description"], members.iter().map(field)),
    };
    format!("### {name}\n\n{}\n\n{members}", escaped(comment.trim())).replace("\n\n\n\n", "\n\n")
}

#[test]
fn the_api_reference_is_current() {
    let all = definitions(&read(PROTO));
    let sections = |services: bool| -> String {
        let chosen = all.iter().filter(|definition| (definition.kind == "service") == services);
        chosen.map(|definition| section(definition, &all)).collect()
    };
    let page = format!(
        "{INTRODUCTION}## Services\n\n{}## Messages\n\n{}",
        sections(true),
        sections(false)
    );
    keep_current("api.md", PROTO, &page);

    // Check that the simple parser above missed nothing. `gen/wire` has a line for each method,
    // field and enum value that the protobuf compiler found.
    let compiled = read("proto/src/gen/wire");
    let compiled = compiled.lines().filter(|line| line.starts_with("raftlock.v1."));
    let is_map_entry =
        |line: &&str| line.contains("Entry.key = 1:") || line.contains("Entry.value = 2:");
    let documented: usize = all.iter().map(|definition| definition.members.len()).sum();
    assert_eq!(documented, compiled.filter(|line| !is_map_entry(line)).count());
}
