//! Reads the manual (the Markdown documentation) and the source files that it describes, for the
//! tests that keep them in sync.
//!
//! `UPDATE_MANUAL=1 cargo test --workspace manual` regenerates the pages in `docs/reference`.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// The root of the repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace root").to_owned()
}

/// Reads a file by its path from the root.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The path and content of every text file below `dir`, except for build output. Needs no git.
pub fn text_files(dir: &str) -> Vec<(String, String)> {
    const SKIPPED: [&str; 5] = ["target", "node_modules", "build", "__pycache__", "released_sdk"];
    let entries = fs::read_dir(root().join(dir)).unwrap_or_else(|error| panic!("{dir}: {error}"));
    let mut files = Vec::new();
    for entry in entries.map(|entry| entry.expect("a directory entry")) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = Path::new(dir).join(&name).to_string_lossy().into_owned();
        if !entry.file_type().expect("a file type").is_dir() {
            files.extend(fs::read_to_string(entry.path()).map(|text| (path, text)));
        } else if !SKIPPED.contains(&name.as_str()) && (!name.starts_with('.') || name == ".ci") {
            files.extend(text_files(&path));
        }
    }
    files.sort();
    files
}

/// The parts of a Markdown page that the tests check.
#[derive(Debug, Default)]
pub struct MarkdownPage {
    pub path: String,
    /// The level and text of each heading.
    pub headings: Vec<(usize, String)>,
    /// The targets of links and images, including those in HTML.
    pub links: Vec<String>,
    /// The language and content of each fenced code block.
    pub blocks: Vec<(String, String)>,
    /// Inline code.
    pub spans: Vec<String>,
}

impl MarkdownPage {
    /// Every Markdown file in the repository.
    pub fn all() -> Vec<MarkdownPage> {
        let files = text_files("").into_iter().filter(|(path, _)| path.ends_with(".md"));
        files.map(|(path, text)| MarkdownPage::parse(&path, &text)).collect()
    }

    pub fn parse(path: &str, text: &str) -> MarkdownPage {
        let mut page = MarkdownPage { path: path.to_owned(), ..MarkdownPage::default() };
        // The text since the start of the last heading or code block.
        let mut content = String::new();
        let mut language = String::new();
        for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Heading { .. }) => content.clear(),
                Event::End(TagEnd::Heading(level)) => {
                    page.headings.push((level as usize, content.clone()))
                }
                Event::Start(Tag::CodeBlock(kind)) => {
                    content.clear();
                    language = if let CodeBlockKind::Fenced(name) = kind {
                        name.into_string()
                    } else {
                        String::new()
                    };
                }
                Event::End(TagEnd::CodeBlock) => {
                    page.blocks.push((language.clone(), content.clone()))
                }
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Html(html) | Event::InlineHtml(html) => {
                    let values = ["src=\"", "srcset=\"", "href=\""]
                        .into_iter()
                        .flat_map(|key| html.split(key).skip(1));
                    page.links
                        .extend(values.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
                }
                Event::Text(text) => content.push_str(&text),
                Event::Code(code) => {
                    content.push_str(&code);
                    page.spans.push(code.into_string());
                }
                _ => {}
            }
        }
        page
    }

    pub fn has_anchor(&self, name: &str) -> bool {
        self.headings.iter().any(|(_, heading)| anchor(heading) == name)
    }
}

/// The anchor that GitHub gives a heading.
pub fn anchor(heading: &str) -> String {
    let is_kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    heading.to_lowercase().chars().filter(is_kept).collect::<String>().replace(' ', "-")
}

/// Returns each line of code in `source`, trimmed, together with the comment above it, joined into
/// one line. `marker` is the comment prefix: `//` or `///`.
pub fn commented_lines<'a>(source: &'a str, marker: &str) -> Vec<(&'a str, String)> {
    let (mut lines, mut comment) = (Vec::new(), Vec::new());
    for line in source.lines().map(str::trim).filter(|line| !line.starts_with("#[")) {
        match line.strip_prefix(marker) {
            Some(text) => comment.extend(text.split_whitespace()),
            None => lines.push((line, std::mem::take(&mut comment).join(" "))),
        }
    }
    lines
}

/// The name and doc comment of each field of the struct `name` in a Rust file. Panics if a field
/// has no doc comment.
pub fn documented_fields(path: &str, name: &str) -> Vec<(String, String)> {
    let source = read(path);
    let (_, rest) = source
        .split_once(&format!("pub struct {name} {{\n"))
        .unwrap_or_else(|| panic!("{path} has no {name}"));
    let body = rest.split_once("\n}").expect("the end of the struct").0;
    let fields = commented_lines(body, "///").into_iter().filter_map(|(line, doc)| {
        let field = line.strip_prefix("pub ")?.split_once(':')?.0;
        assert!(!doc.is_empty(), "{path}: {field} needs a doc comment, for the reference");
        Some((field.to_owned(), doc))
    });
    fields.collect()
}

/// A Markdown table, followed by an empty line.
pub fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let line = |cells: [String; N]| {
        format!("| {} |\n", cells.map(|cell| escaped(&cell).replace('|', "\\|")).join(" | "))
    };
    let rows: String = rows.into_iter().map(line).collect();
    format!("{}{}|\n{rows}\n", line(header.map(str::to_owned)), "|---".repeat(N))
}

/// Keeps Markdown from reading help text as HTML or emphasis. Inline code stays as it is.
pub fn escaped(text: &str) -> String {
    let escape = |(at, part): (usize, &str)| match at % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*").replace('$', "\\$"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`")
}

/// Fails unless the page `name` in `docs/reference` has this content. With UPDATE_MANUAL, writes
/// the page instead.
pub fn keep_current(name: &str, generated_from: &str, content: &str) {
    const UPDATE: &str = "UPDATE_MANUAL=1 cargo test --workspace manual";
    let expected = format!(
        "<!-- Generated from {generated_from} by `{UPDATE}`. Do not edit. -->\n\n{}\n",
        content.trim_end()
    );
    let path = root().join("docs/reference").join(name);
    if std::env::var_os("UPDATE_MANUAL").is_some() {
        fs::write(&path, &expected).expect("docs/reference is writable");
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    let difference =
        expected.lines().zip(found.lines()).find(|(expected, found)| expected != found);
    assert!(
        found == expected,
        "{} is stale: run `{UPDATE}`. First difference: {difference:#?}",
        path.display()
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_yields_its_anchors_links_and_code() {
        let text = "# Cron jobs: `once`\n\n[a](b.md#c) `x` <img src=\"i.png\">\n\n```sh\n# no heading\n[no](link)\n```\n";
        let page = MarkdownPage::parse("p.md", text);
        assert!(page.has_anchor("cron-jobs-once") && !page.has_anchor("no-heading"));
        assert_eq!(page.links, ["b.md#c", "i.png"]);
        assert_eq!(page.spans, ["once", "x"]);
        assert_eq!(page.blocks, [("sh".to_owned(), "# no heading\n[no](link)\n".to_owned())]);
    }

    #[test]
    fn help_text_cannot_break_a_table() {
        assert_eq!(
            table(["A"], [["a|b <c> `<d>*` *".to_owned()]]),
            "| A |\n|---|\n| a\\|b \\<c> `<d>*` \\* |\n\n"
        );
    }
}
