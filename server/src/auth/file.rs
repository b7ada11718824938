//! Parses the ACL file (`--auth`), which has one TOML table per principal, and looks up principals
//! by their credentials.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lock_table::TeamCounts;
use serde::Deserialize;

use super::AccessDenied;
use super::principal::{LockPermission, Principal};
use super::table::{
    ANONYMOUS, NamePattern, PrincipalTable, Sha256, TokenHash, jwt_identity, sha256,
};
use crate::config::{client_certificate_name, peer_certificate_name};
use crate::system::text_file;

/// The maximum length of a principal name, in bytes. The name is prepended to owner names, which
/// are limited to 256 bytes.
const NAME_BYTES_MAX: usize = 64;

/// How many principals get their own metrics. The rest are summed, because each time series costs
/// memory in Prometheus.
const SHOWN_MAX: usize = 100;
const OTHERS: &str = "(others)";

/// The prefix of the auth tokens that [`new_token`] generates, which lets secret scanners find them
/// in repositories.
pub const TOKEN_PREFIX: &str = "rlk_";

pub(super) const NO_PRINCIPAL: &str = "the auth token matches no principal in the ACL file";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Generates an auth token, and returns it together with its hashed entry for the ACL file.
pub fn new_token() -> (String, String) {
    let token = format!("{TOKEN_PREFIX}{}", hex(&rand::random::<[u8; 32]>()));
    let entry = format!("sha256:{}", hex(&sha256(token.as_bytes())));
    (token, entry)
}

/// A parsed ACL file: all principals, indexed by their credentials.
pub struct AclFile {
    /// The hash of the file's contents.
    pub hash: Sha256,
    /// The name that identifies a certificate as a server's. Servers have unrestricted access.
    peer_name: String,
    by_certificate: HashMap<String, Arc<Principal>>,
    by_token: HashMap<Sha256, Arc<Principal>>,
    /// Keyed by [`jwt_identity`].
    by_jwt: HashMap<Sha256, Arc<Principal>>,
    by_name: BTreeMap<String, Arc<Principal>>,
    /// The keys of `by_name`, in the form that the lock table can keep.
    pub(crate) names: Arc<BTreeSet<String>>,
    /// Whether any principal has a quota or a rate limit.
    pub has_limits: bool,
    /// The principal for clients that match no other principal.
    anonymous: Option<Arc<Principal>>,
}

/// The contents of an ACL file, not yet parsed.
pub(super) struct AclText {
    text: String,
    pub hash: Sha256,
}

impl AclText {
    pub fn read(path: &Path) -> Result<AclText, String> {
        let wrong = |error: std::io::Error| format!("{}: {error}", path.display());
        let bytes = raftlock::small_file::read(path).map_err(wrong)?;
        Ok(AclText { text: text_file::decode(&bytes).map_err(wrong)?, hash: sha256(&bytes) })
    }

    pub fn parse(&self, path: &Path, cluster_name: &str) -> Result<AclFile, String> {
        AclFile::parse(&self.text, cluster_name)
            .map_err(|error| format!("{}: {error}", path.display()))
    }
}

/// Fails unless the text is TOML that consists only of tables.
fn count_sections(text: &str) -> Result<usize, String> {
    let all: toml::Table = toml::from_str(text).map_err(|error| in_words(text, &error))?;
    match all.iter().find(|(_, value)| !value.is_table()) {
        Some((key, _)) => {
            Err(format!("{key}: must be inside a principal's section, such as [billing]"))
        }
        None => Ok(all.len()),
    }
}

/// Returns the text up to the end of its first statement. The result is valid TOML if the whole
/// text is.
fn first_statement(text: &str) -> String {
    /// Far longer than a valid header, or a key with a single value.
    const BYTES_MAX: usize = 4096;

    let mut rest = text.trim_start();
    while rest.starts_with('#') {
        rest = rest.split_once('\n').map_or("", |(_, next)| next.trim_start());
    }

    let line =
        rest[..rest.floor_char_boundary(BYTES_MAX)].split(['\r', '\n']).next().unwrap_or_default();
    let before = &text[..text.len() - rest.len()];

    let may_span_lines = |value: &str| {
        ["{", "[", "\"\"\"", "'''"].iter().any(|it| value.trim_start().starts_with(it))
    };
    match line.split_once('=').filter(|(key, value)| !key.contains('[') && may_span_lines(value)) {
        Some((key, _)) => format!("{before}{key}= {{}}"),
        None => format!("{before}{line}"),
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
struct PrincipalName(String);

impl TryFrom<String> for PrincipalName {
    type Error = String;

    fn try_from(name: String) -> Result<PrincipalName, String> {
        let is_sound = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_sound) {
            let rule = "letters, digits, dots, dashes or underscores";
            return Err(format!("a principal name must consist of 1 to {NAME_BYTES_MAX} {rule}"));
        }
        Ok(PrincipalName(name))
    }
}

impl AclFile {
    /// The ACL that applies when there is no file: clients can use all locks and view the cluster
    /// status, but only servers can change the cluster.
    pub fn none(cluster_name: &str) -> AclFile {
        let names = || vec![NamePattern::all()];
        let all =
            PrincipalTable { lock: names(), force: names(), observe: true, ..Default::default() };
        AclFile {
            hash: Sha256::default(),
            peer_name: peer_certificate_name(cluster_name),
            by_certificate: HashMap::new(),
            by_token: HashMap::new(),
            by_jwt: HashMap::new(),
            by_name: BTreeMap::new(),
            names: Arc::default(),
            has_limits: false,
            anonymous: Some(Arc::new(Principal::anonymous(all, Arc::default()))),
        }
    }

    pub fn read(path: &Path, cluster_name: &str) -> Result<AclFile, String> {
        AclText::read(path)?.parse(path, cluster_name)
    }

    pub fn parse(text: &str, cluster_name: &str) -> Result<AclFile, String> {
        // Parsing takes about 30 times the size of the text, even if the first line is wrong. So
        // first reject a large file that was installed by mistake.
        count_sections(&first_statement(text))?;
        if count_sections(text)? == 0 {
            return Err("the file defines no principals; it may be incomplete".to_owned());
        }

        let mut tables: BTreeMap<PrincipalName, PrincipalTable> =
            toml::from_str(text).map_err(|error| in_words(text, &error))?;
        let anonymous = tables.remove(&PrincipalName(ANONYMOUS.to_owned()));
        let has_credentials = |table: &PrincipalTable| {
            !table.tokens.is_empty() || table.certs.is_some() || !table.jwt.is_empty()
        };
        if anonymous.as_ref().is_some_and(has_credentials) {
            return Err(format!(
                "[{ANONYMOUS}] must not set `tokens`, `certs` or `jwt`: it applies to clients that match no other principal"
            ));
        }

        let names: Arc<BTreeSet<_>> =
            Arc::new(tables.keys().map(|PrincipalName(name)| name.clone()).collect());
        let mut file = AclFile {
            hash: sha256(text.as_bytes()),
            peer_name: peer_certificate_name(cluster_name),
            by_certificate: HashMap::new(),
            by_token: HashMap::new(),
            by_jwt: HashMap::new(),
            by_name: BTreeMap::new(),
            names: names.clone(),
            has_limits: false,
            anonymous: anonymous.map(|table| Arc::new(Principal::anonymous(table, names))),
        };

        for (PrincipalName(name), mut table) in tables {
            let tokens = std::mem::take(&mut table.tokens);
            let own_certificate = || vec![client_certificate_name(cluster_name, &name)];
            let certificates = table.certs.take().unwrap_or_else(own_certificate);
            let principal = Arc::new(Principal::named(name.clone(), table));
            file.by_name.insert(name, principal.clone());

            let twice = |other: &Principal| {
                format!("[{principal}] and [{other}] have the same credentials")
            };
            for certificate in certificates {
                if let Some(other) = file.by_certificate.insert(certificate, principal.clone()) {
                    return Err(twice(&other));
                }
            }
            for TokenHash(hash) in tokens {
                if let Some(other) = file.by_token.insert(hash, principal.clone()) {
                    return Err(twice(&other));
                }
            }
            for rule in &principal.table().jwt {
                let identity = jwt_identity(&rule.issuer, &rule.audience, &rule.subject);
                if let Some(other) = file.by_jwt.insert(identity, principal.clone()) {
                    return Err(twice(&other));
                }
            }
        }

        let has_limits = file.principals().any(|principal| principal.table().has_limits());
        file.has_limits = has_limits;
        Ok(file)
    }

    /// Collects the per-principal metrics. `seen` lists the names and expiry time of each client
    /// certificate. `counts_of` returns a principal's usage of the lock table.
    pub fn usage(
        &self,
        seen: Vec<(Vec<String>, u64)>,
        counts_of: impl Fn(&Principal) -> TeamCounts,
    ) -> AclUsage {
        let ends = self.certificate_ends(seen);
        let mut principals: Vec<PrincipalUsage> = Vec::new();
        for principal in self.principals() {
            // All principals after the first `SHOWN_MAX` share the last entry.
            if principals.len() <= SHOWN_MAX {
                let name = if principals.len() < SHOWN_MAX { principal.name() } else { OTHERS };
                principals.push(PrincipalUsage { name: name.to_owned(), ..Default::default() });
            }
            let Some(usage) = principals.last_mut() else { continue };

            let counts = counts_of(principal);
            usage.calls += principal.calls.load(Ordering::Relaxed);
            usage.refused += principal.refused.load(Ordering::Relaxed);
            usage.locks += counts.locks;
            usage.waiters += counts.waiters;
            usage.bytes += counts.bytes;
            let ends = usage.certificate_end.into_iter().chain(ends.get(principal.name()).copied());
            usage.certificate_end = ends.min();
        }

        AclUsage { hash: hex(&self.hash[..4]), principals }
    }

    /// Returns the earliest certificate expiry time of each principal. `seen` lists the names and
    /// expiry time of each certificate.
    pub fn certificate_ends(&self, seen: Vec<(Vec<String>, u64)>) -> HashMap<String, u64> {
        let mut ends = HashMap::new();
        for (names, end) in seen {
            let owner = self.by_certificate(&names).or_else(|| self.anonymous());
            if let Some(Identified::Principal(owner)) = owner {
                let first: &mut u64 = ends.entry(owner.name().to_owned()).or_insert(end);
                *first = end.min(*first);
            }
        }
        ends
    }

    /// Returns a warning for each `jwt` entry that contains `*`, which looks like a wildcard but is
    /// matched literally. Existing files may have such entries. After an upgrade, a wildcard would
    /// widen their permissions, and an error would keep the server from starting.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.principals().flat_map(|principal| {
            let claims = principal.table().jwt.iter().flat_map(|rule| {
                [("issuer", &rule.issuer), ("audience", &rule.audience), ("subject", &rule.subject)]
            });
            claims.filter(|(_, text)| text.contains('*')).map(move |(key, text)| {
                format!("[{principal}] {key} = {text:?}: `*` is not a wildcard here; add a `jwt` entry for each {key}")
            })
        })
    }

    /// All named principals, followed by the anonymous principal, if any.
    pub fn principals(&self) -> impl Iterator<Item = &Arc<Principal>> {
        self.by_name.values().chain(&self.anonymous)
    }

    /// Checks whether the principal `client` has `permission`, which is spelled as in the ACL file.
    /// `lock` is the lock name, for permissions that apply to locks.
    ///
    /// # Errors
    /// The principal or the permission does not exist, or a required lock name is missing.
    pub fn check(
        &self,
        client: &str,
        permission: &str,
        lock: &str,
    ) -> Result<Result<(), AccessDenied>, String> {
        let known = self.principals().find(|principal| principal.name() == client);
        let principal = known.ok_or_else(|| format!("the ACL file has no principal [{client}]"))?;

        if lock.is_empty() && ["lock", "share", "read", "force"].contains(&permission) {
            return Err(format!(
                "the {permission} permission applies to locks: add a lock name after it"
            ));
        }

        match permission {
            "lock" => Ok(principal.check_name(LockPermission::Lock, "lock", lock)),
            "share" => Ok(principal.check_name(LockPermission::Share, "share", lock)),
            "read" => Ok(principal.check_name(LockPermission::Read, "read", lock)),
            "force" => Ok(principal.check_force(lock)),
            "observe" => Ok(principal.check_observe()),
            "operate" => Ok(principal.check_operate()),
            _ => Err(format!(
                "unknown permission {permission}: expected lock, share, read, force, observe or operate"
            )),
        }
    }

    /// Whether the file defines the anonymous principal.
    pub fn has_anonymous(&self) -> bool {
        self.anonymous.is_some()
    }

    /// The names of all principals except the anonymous one.
    pub fn named(&self) -> impl Iterator<Item = &str> {
        self.by_name.keys().map(String::as_str)
    }

    /// Returns the principal that an owner name in the lock table belongs to.
    pub fn principal_of(&self, owner: &str) -> Option<&Arc<Principal>> {
        let named = owner.split_once('/').and_then(|(name, _)| self.by_name.get(name));
        named.or(self.anonymous.as_ref())
    }

    /// Whether anonymous clients may use all locks and, if `operate` is set, also change
    /// the cluster.
    pub fn allows_strangers_all(&self, operate: bool) -> bool {
        self.anonymous.as_ref().is_some_and(|anonymous| anonymous.may_use_all(operate))
    }

    /// Identifies a client or server by the names in its certificate.
    pub fn by_certificate(&self, names: &[String]) -> Option<Identified> {
        if names.contains(&self.peer_name) {
            return Some(Identified::Server);
        }
        let known = names.iter().find_map(|name| self.by_certificate.get(name));
        known.map(|principal| Identified::Principal(principal.clone()))
    }

    /// Identifies a client by the hash of its auth token.
    pub fn by_token(&self, hash: &Sha256) -> Option<Identified> {
        self.by_token.get(hash).map(|principal| Identified::Principal(principal.clone()))
    }

    /// Looks up the principal of a JWT. `identities` contains one [`jwt_identity`] for each of the
    /// token's audiences.
    ///
    /// # Errors
    /// No principal matches, or more than one does.
    pub(super) fn by_jwt(&self, identities: &[Sha256]) -> Result<&Arc<Principal>, String> {
        let mut matching = identities.iter().filter_map(|identity| self.by_jwt.get(identity));
        let principal = matching.next().ok_or(NO_PRINCIPAL)?;
        match matching.find(|other| !Arc::ptr_eq(other, principal)) {
            None => Ok(principal),
            Some(other) => {
                Err(format!("the auth token's audiences match both [{principal}] and [{other}]"))
            }
        }
    }

    /// The anonymous principal, if the file defines it.
    pub fn anonymous(&self) -> Option<Identified> {
        self.anonymous.clone().map(Identified::Principal)
    }
}

/// The metrics of the ACL file and its principals.
pub struct AclUsage {
    /// The first eight hex digits of the file's hash.
    pub hash: String,
    pub principals: Vec<PrincipalUsage>,
}

/// One principal's request counts since this server loaded the current ACL file, and its usage of
/// the lock table.
#[derive(Default)]
pub struct PrincipalUsage {
    pub name: String,
    pub calls: u64,
    pub refused: u64,
    pub locks: u64,
    pub waiters: u64,
    pub bytes: u64,
    /// The earliest expiry of the principal's certificates, in Unix time.
    pub certificate_end: Option<u64>,
}

/// The identity that a set of credentials belongs to.
pub enum Identified {
    /// A server of this cluster, which has unrestricted access.
    Server,
    Principal(Arc<Principal>),
}

/// Formats a parse error with its line and column. Omits any text quoted from the file, which might
/// be an auth token.
fn in_words(text: &str, error: &toml::de::Error) -> String {
    let message: Vec<&str> = error.message().split('"').step_by(2).collect();
    let message = message.join("…").replace("a sequence", "a list, such as [\"a\"]");

    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return message };
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("line {line}, column {column}: {message}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(text: &str) -> String {
        AclFile::parse(text, "prod").err().unwrap_or_else(|| panic!("{text} was accepted"))
    }

    #[test]
    fn a_principal_is_found_by_its_credentials() {
        let ((one, one_entry), (two, two_entry)) = (new_token(), new_token());
        let text = format!(
            "[billing]\nlock = [\"payment:*\"]\ntokens = [\"{one_entry}\"]\n\
             [reports]\ncerts = [\"reports.internal\"]\ntokens = [\"{two_entry}\"]\n"
        );
        let file = AclFile::parse(&text, "prod").expect("a valid ACL file");
        let name = |found: Option<Identified>| match found {
            Some(Identified::Principal(principal)) => principal.name().to_owned(),
            Some(Identified::Server) => "a server".to_owned(),
            None => "nobody".to_owned(),
        };
        let by_certificate =
            |certificate: &str| name(file.by_certificate(&[certificate.to_owned()]));
        assert_eq!(by_certificate("raftlock://prod/billing"), "billing");
        assert_eq!(by_certificate("raftlock://other/billing"), "nobody");
        assert_eq!(by_certificate("reports.internal"), "reports");
        assert_eq!(
            by_certificate("raftlock://prod/reports"),
            "nobody",
            "`certs` replaces the usual name"
        );
        assert_eq!(by_certificate("peer.prod.raftlock"), "a server");
        let by_token = |token: &str| name(file.by_token(&sha256(token.as_bytes())));
        assert_eq!(
            [by_token(&one), by_token(&two), by_token(&one_entry)],
            ["billing", "reports", "nobody"]
        );
        assert_eq!(name(file.anonymous()), "nobody");
    }

    #[test]
    fn the_first_statement_is_invalid_only_in_a_file_that_is_no_acl_file() {
        let is_toml = |text: &str| count_sections(&first_statement(text)).is_ok();
        let long_comment = format!("[a] # {}\n", "é".repeat(5_000));
        for text in [
            "",
            "# a",
            "# a\r\n\r\n  [a] # b = c\r\n",
            "a.lock = [\n\"x\"]",
            "a = { rate = 1 }",
            &long_comment,
        ] {
            assert!(is_toml(text), "{text}");
        }
        for text in [
            "id,name\n1,a\n",
            "# a\n{\"a\": \"b=c\"}",
            "[{\"a\": 1}]",
            "12:00 INFO a=1",
            "level=info",
            "a=1\nb=2",
            "a:\n  b: 1",
        ] {
            assert!(!is_toml(text), "{text}");
        }
        assert!(wrong("# a\n\nid,name\n").starts_with("line 3, column"));
    }

    #[test]
    fn an_error_names_line_and_column_and_quotes_no_token() {
        assert!(
            wrong("[a]\nlock = [\"x\"]\n\n[b]\nlokc = [\"y\"]\n")
                .starts_with("line 5, column 1: unknown field `lokc`")
        );
        assert_eq!(
            wrong("[a]\n  lock = [\"x*y\"]"),
            "line 2, column 10: `*` is allowed only at the end of a pattern"
        );
        let quoted =
            AclFile::parse("[a]\nrate = \"5\"\nlocks = \"7\"", "prod").expect("quoted numbers");
        let limits = quoted
            .principals()
            .map(|a| (a.table().rate.map(u32::from), a.table().locks.map(u64::from)));
        assert_eq!(limits.collect::<Vec<_>>(), [(Some(5), Some(7))]);
        assert!(wrong("[a]\nrate = 0").starts_with("line 2, column 8"));
        assert!(wrong("[\"a b\"]").contains("a principal name must consist of"));
        assert!(wrong("lock = [\"x\"]").starts_with("lock: must be inside"));
        assert!(wrong("[a").starts_with("line 1"));
        let (token, entry) = new_token();
        for text in [format!("[a]\ntokens = [\"{token}\"]"), format!("[a]\ntokens = \"{token}\"")] {
            let error = wrong(&text);
            assert!(error.starts_with("line 2, column 1") && !error.contains("rlk_"), "{error}");
        }
        assert!(
            wrong(&format!("[a]\ntokens = [\"{entry}\"]\n[b]\ntokens = [\"{entry}\"]"))
                .contains("[b] and [a]")
        );
        assert!(wrong("[anonymous]\ncerts = []").contains("[anonymous]"));
    }

    #[test]
    fn a_jwt_entry_must_be_complete_and_belong_to_one_named_principal() {
        let rule = r#"jwt = [{ issuer = "i", audience = "a", subject = "s" }]"#;
        assert!(wrong(&format!("[a]\n{rule}\n[b]\n{rule}")).contains("[b] and [a]"));
        assert!(wrong(&format!("[anonymous]\n{rule}")).contains("`jwt`"));
        assert!(
            wrong("[a]\njwt = [{ issuer = 'i', subject = 's' }]")
                .contains("missing field `audience`")
        );
        assert!(
            wrong(&format!("[a]\n{}", rule.replace("\"s\"", "''"))).contains("must not be empty")
        );
    }
}
