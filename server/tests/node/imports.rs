//! Builds a crate's module dependency graph from the paths in its source code, for the checks
//! in `tidy.rs`.

use std::collections::{BTreeMap, BTreeSet};

/// The segments of a Rust path to a module or an item.
type Path = Vec<String>;

/// For each directory, maps each of its files and subdirectories to the siblings that it uses. The
/// crate root has an empty name.
pub type Uses = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// A crate's modules.
struct Modules<'a> {
    code: BTreeMap<Path, &'a str>,
    /// The paths after `use` in each module.
    imports: BTreeMap<Path, Vec<Path>>,
}

/// Builds the graph from `(path, code)` pairs, with paths relative to the crate's source directory.
/// Dependencies between a `mod.rs` (or the crate root) and its own submodules are allowed in both
/// directions, and so are left out.
pub fn uses<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> Uses {
    let code: BTreeMap<Path, &str> =
        files.into_iter().map(|(name, code)| (module(name), code)).collect();
    let imports =
        code.iter().map(|(module, code)| (module.clone(), paths_after("use ", code))).collect();
    let modules = Modules { code, imports };
    let mut uses = Uses::new();
    for (user, code) in &modules.code {
        let paths = ["use ", "crate::", "super::", "self::"].map(|start| paths_after(start, code));
        for used in paths.iter().flatten().filter_map(|path| modules.module_of(user, path)) {
            let shared = user.iter().zip(&used).take_while(|(user, used)| user == used).count();
            if let (Some(from), Some(to)) = (user.get(shared), used.get(shared)) {
                let dir = uses.entry(user[..shared].join("/")).or_default();
                dir.entry(from.clone()).or_default().insert(to.clone());
            }
        }
    }
    uses
}

/// Converts a file path to a module path: `raft/machine/mod.rs` becomes `raft::machine`.
fn module(file: &str) -> Path {
    let path = file.trim_end_matches(".rs").split('/').map(str::to_owned);
    path.filter(|name| !["mod", "lib", "main"].contains(&name.as_str())).collect()
}

impl Modules<'_> {
    /// Resolves `path`, as written in the module `user`, to the module that defines the item.
    /// `None` if it is in another crate.
    fn module_of(&self, user: &[String], path: &[String]) -> Option<Path> {
        let is_module = |path: &Path| self.code.contains_key(path);
        let mut found = if path[0] == "crate" { Path::new() } else { user.to_vec() };
        if !["crate", "super", "self"].contains(&path[0].as_str())
            && !is_module(&below(user, &path[0]))
        {
            return None;
        }
        for name in path {
            match name.as_str() {
                "crate" | "self" => {}
                "super" => drop(found.pop()),
                _ if is_module(&below(&found, name)) => found.push(name.clone()),
                _ => {
                    // A `mod.rs` may re-export the item from one of its submodules.
                    let mut imports = self.imports[&found].iter();
                    let from = imports.find(|from| {
                        from.last() == Some(name) && is_module(&below(&found, &from[0]))
                    });
                    return from.and_then(|from| self.module_of(&found, from)).or(Some(found));
                }
            }
        }
        Some(found)
    }
}

fn below(module: &[String], name: &str) -> Path {
    module.iter().cloned().chain([name.to_owned()]).collect()
}

/// Finds all paths that begin with `start`. If `start` is the keyword `use`, finds the paths that
/// follow it.
fn paths_after(start: &str, code: &str) -> Vec<Path> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices(start) {
        // Skip matches in the middle of a path, such as the second `super::` of `super::super::`,
        // or of an identifier.
        if !code[..at].ends_with(|before| is_word(before) || before == ':') {
            read_paths(code[at..].trim_start_matches("use "), &[], &mut found);
        }
    }
    found
}

/// Parses one path or use tree, expanding `a::{b, c::d}` to `a::b` and `a::c::d`. Returns the
/// remaining text.
fn read_paths<'a>(mut text: &'a str, beginning: &[String], found: &mut Vec<Path>) -> &'a str {
    let mut path = beginning.to_vec();
    loop {
        if let Some(mut group) = text.strip_prefix('{') {
            while !group.trim_start().is_empty() && !group.trim_start().starts_with('}') {
                group = read_paths(group.trim_start(), &path, found);
                // Skip any `as name`.
                group = &group[group.find([',', '}']).unwrap_or(group.len())..];
                group = group.trim_start_matches(',');
            }
            return group.trim_start().trim_start_matches('}');
        }
        let (name, after) = text.split_at(text.find(|c| !is_word(c)).unwrap_or(text.len()));
        path.push(name.to_owned());
        match after.strip_prefix("::") {
            Some(rest) => text = rest,
            None => {
                found.push(path);
                return after;
            }
        }
    }
}

pub fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
