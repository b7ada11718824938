//! The state of one Redis client, and the commands that are not about keys.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::time::Instant;

use crate::admission::Admission;
use crate::cluster::{Caller, Credentials, PATIENCE, Releaser, Servers};
use crate::commands;
use crate::inbox::RedisRequest;
use crate::recent::RecentGrants;
use crate::rejection::{Rejection, RejectionLog};
use crate::resp::{Protocol, Reply, Word, integer, keyword};
use crate::script::{Invocation, Script, Scripts};
use crate::transaction::{CommandOrigin, Transaction};
use crate::work::{Program, Work};

/// The version that libraries see. Some choose their commands by it.
const REDIS_VERSION: &str = "7.0.0";

/// The name of the primary in `SENTINEL MASTERS`: the default of Redis and its clients.
const PRIMARY_NAME: &str = "mymaster";

/// How much of a client's name goes into the owner of its locks, which has at most 256 bytes.
const NAME_BYTES_MAX: usize = 100;

/// How long a checked password allows scripts. The servers check it for every lock, but a script may never use one.
const PASSWORD_TRUST: Duration = Duration::from_secs(1);

/// What all connections of a gateway share.
pub struct Shared {
    pub servers: Arc<Servers>,
    pub scripts: Scripts,
    pub admission: Admission,
    pub releaser: Releaser,
    pub grants: RecentGrants,
    pub log: RejectionLog,
    pub ttl_if_missing: Option<Duration>,
    /// Whether every client must authenticate.
    pub is_public: bool,
}

pub struct Session {
    shared: Arc<Shared>,
    id: i64,
    /// The gateway's address as the client reached it, and the client's. `None` on a Unix socket.
    addresses: Option<(SocketAddr, SocketAddr)>,
    /// From `CLIENT SETNAME`.
    name: Option<String>,
    /// The name, or else the address.
    label: String,
    /// `None` until the client has authenticated, if it must.
    credentials: Option<Credentials>,
    password_trusted_until: Instant,
    database: u16,
    contended: Option<(String, Instant)>,
    pub protocol: Protocol,
    /// The connection closes after this reply.
    pub is_over: bool,
}

impl Session {
    pub fn new(shared: Arc<Shared>, id: i64, addresses: Option<(SocketAddr, SocketAddr)>) -> Session {
        Session {
            credentials: (!shared.is_public).then_some(Credentials::Gateway),
            shared,
            id,
            addresses,
            name: None,
            label: address_label(addresses),
            password_trusted_until: Instant::now(),
            database: 0,
            contended: None,
            protocol: Protocol::Resp2,
            is_over: false,
        }
    }

    pub fn is_authenticated(&self) -> bool {
        self.credentials.is_some()
    }

    /// Executes one request.
    pub async fn execute(
        &mut self,
        RedisRequest { words, arrived }: &RedisRequest,
        has_hung_up: &AtomicBool,
    ) -> Reply {
        let command = words.first().map(|word| keyword(word)).unwrap_or_default();
        let (arguments, deadline) = (words.get(1..).unwrap_or_default(), Instant::now() + PATIENCE);
        let reply = match (command.as_str(), arguments) {
            ("quit", _) => {
                self.is_over = true;
                Ok(Reply::ok())
            }
            ("auth", [password] | [_, password]) => {
                self.authenticate(password, deadline).await.map(|()| Reply::ok())
            }
            ("auth", _) => Err(Rejection::arity("auth")),
            ("hello", _) => self.hello(arguments, deadline).await,
            _ => {
                let origin = CommandOrigin { connection: self.id, arrived: *arrived, has_hung_up };
                let reply = self.execute_authenticated(&command, arguments, deadline, origin).await;
                if self.shared.is_public && matches!(reply, Err(Rejection::NoAuth(_))) {
                    self.credentials = None;
                }
                reply
            }
        };
        reply.unwrap_or_else(|rejection| self.reject(&rejection))
    }

    pub fn reject(&self, rejection: &Rejection) -> Reply {
        self.shared.log.note(&self.label, rejection);
        Reply::Error(match rejection {
            // The details describe the servers.
            Rejection::NoLeader(_) if !self.is_authenticated() => {
                "NOLEADER cannot check the password with the cluster; retry, or see the gateway's log"
                    .to_owned()
            }
            _ => rejection.to_string(),
        })
    }

    async fn execute_authenticated(
        &mut self,
        command: &str,
        arguments: &[Word],
        deadline: Instant,
        origin: CommandOrigin<'_>,
    ) -> Result<Reply, Rejection> {
        let Some(credentials) = self.credentials.clone() else {
            return Err(Rejection::NoAuth(
                "Authentication required. Use a RaftLock auth token as the password".to_owned(),
            ));
        };
        let shared = self.shared.clone();
        let caller = Caller { servers: shared.servers.clone(), credentials, deadline };
        let is_about_scripts = matches!(command, "eval" | "evalsha" | "script");
        if is_about_scripts && shared.is_public && self.password_trusted_until <= Instant::now() {
            self.check_password(&caller).await?;
        }
        let program = match (command, arguments) {
            ("eval", [source, count, rest @ ..]) => {
                let input = split_keys(count, rest)?;
                script_program(&shared.scripts, shared.scripts.load(source).await?, input)
            }
            ("evalsha", [digest, count, rest @ ..]) => {
                let input = split_keys(count, rest)?;
                script_program(&shared.scripts, shared.scripts.get(digest).ok_or(Rejection::NoScript)?, input)
            }
            ("script", [subcommand, rest @ ..]) => {
                return script(&shared.scripts, &keyword(subcommand), rest).await;
            }
            _ => match self.connection_command(command, arguments)? {
                Some(reply) => return Ok(reply),
                None => Program::Command(command, arguments),
            },
        };
        let transaction = Transaction {
            work: Work { program, database: self.database, ttl_if_missing: shared.ttl_if_missing },
            caller,
            admission: &shared.admission,
            releaser: &shared.releaser,
            grants: &shared.grants,
            contended: &mut self.contended,
            client: &self.label,
            origin,
        };
        transaction.execute().await
    }

    /// Returns `None` for any other command.
    fn connection_command(&mut self, command: &str, arguments: &[Word]) -> Result<Option<Reply>, Rejection> {
        Ok(Some(match (command, arguments) {
            ("ping", []) => Reply::Status("PONG".to_owned()),
            ("ping" | "echo", [text]) => Reply::Bulk(text.clone()),
            ("select", [index]) => {
                self.database = commands::database(index)?;
                Reply::ok()
            }
            ("info", _) => Reply::text(format!(
                "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\narch_bits:64\r\nraftlock_version:{}\r\n\r\n\
                 # Persistence\r\nloading:0\r\n\r\n# Replication\r\nrole:master\r\nconnected_slaves:0\r\n\r\n\
                 # Cluster\r\ncluster_enabled:0\r\n",
                env!("CARGO_PKG_VERSION")
            )),
            ("role", []) => {
                Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())])
            }
            ("client", [subcommand, rest @ ..]) => match (keyword(subcommand).as_str(), rest) {
                ("setname", [name]) => self.set_name(name).map(|()| Reply::ok())?,
                ("getname", []) => self.name.as_ref().map_or(Reply::Nil, Reply::text),
                ("setinfo", [_, _]) => Reply::ok(),
                ("id", []) => Reply::Integer(self.id),
                (other, _) => return Err(unknown_subcommand(other)),
            },
            ("sentinel", [subcommand, rest @ ..]) => self.sentinel(&keyword(subcommand), rest)?,
            // The commands that follow would run immediately, while their client takes them for queued.
            ("multi", _) => {
                self.is_over = true;
                return Err(Rejection::NotALock(
                    "MULTI is not supported; use a Lua script instead. Closing the connection".to_owned(),
                ));
            }
            ("ping" | "echo" | "role" | "client" | "sentinel" | "eval" | "evalsha" | "script", _) => {
                return Err(Rejection::arity(command));
            }
            _ => return Ok(None),
        }))
    }

    /// The user name is ignored: the auth token determines the principal.
    async fn authenticate(&mut self, password: &[u8], deadline: Instant) -> Result<(), Rejection> {
        let caller = Caller {
            servers: self.shared.servers.clone(),
            credentials: Credentials::password(password)?,
            deadline,
        };
        self.check_password(&caller).await?;
        self.credentials = Some(caller.credentials);
        Ok(())
    }

    async fn check_password(&mut self, caller: &Caller) -> Result<(), Rejection> {
        let sent = Instant::now();
        // Boxed, or every connection's task would have room for this future.
        Box::pin(caller.authenticate()).await?;
        self.password_trusted_until = sent + PASSWORD_TRUST;
        Ok(())
    }

    async fn hello(&mut self, arguments: &[Word], deadline: Instant) -> Result<Reply, Rejection> {
        let protocol = match arguments.first().map(Vec::as_slice) {
            None => self.protocol,
            Some(b"2") => Protocol::Resp2,
            Some(b"3") => Protocol::Resp3,
            Some(_) => return Err(Rejection::NoProto),
        };
        let (mut options, mut password, mut name) = (arguments.get(1..).unwrap_or_default(), None, None);
        while let [option, rest @ ..] = options {
            match (keyword(option).as_str(), rest) {
                ("auth", [_, given, rest @ ..]) => (password, options) = (Some(given), rest),
                ("setname", [given, rest @ ..]) => (name, options) = (Some(given), rest),
                _ => return Err(Rejection::Malformed("Syntax error in HELLO option".to_owned())),
            }
        }
        if let Some(password) = password {
            self.authenticate(password, deadline).await?;
        }
        name.map(|name| self.set_name(name)).transpose()?;
        self.protocol = protocol;
        Ok(Reply::Map(vec![
            ("server", Reply::text("raftlock")),
            ("version", Reply::text(REDIS_VERSION)),
            ("proto", Reply::Integer(protocol as i64)),
            ("id", Reply::Integer(self.id)),
            ("mode", Reply::text("standalone")),
            ("role", Reply::text("master")),
            ("modules", Reply::Array(Vec::new())),
        ]))
    }

    fn set_name(&mut self, name: &[u8]) -> Result<(), Rejection> {
        if !name.iter().all(u8::is_ascii_graphic) {
            let why = "Client names cannot contain spaces, newlines or special characters.";
            return Err(Rejection::Malformed(why.to_owned()));
        }
        let name: String = name.iter().take(NAME_BYTES_MAX).copied().map(char::from).collect();
        self.name = Some(name).filter(|name| !name.is_empty());
        self.label = self.name.clone().unwrap_or_else(|| address_label(self.addresses));
        Ok(())
    }

    /// Each gateway names itself as the primary, so a client with a list of sentinels uses the first gateway that responds.
    fn sentinel(&self, subcommand: &str, arguments: &[Word]) -> Result<Reply, Rejection> {
        let Some((address, _)) = self.addresses else {
            return Err(Rejection::Refused(
                "SENTINEL needs TCP; connect to the Unix socket directly, without Sentinel".to_owned(),
            ));
        };
        let (ip, port) =
            (Reply::text(address.ip().to_canonical().to_string()), Reply::text(address.port().to_string()));
        let primary = |name| {
            Reply::Map(vec![
                ("name", name),
                ("ip", ip.clone()),
                ("port", port.clone()),
                ("flags", Reply::text("master")),
                ("num-other-sentinels", Reply::text("2")),
            ])
        };
        Ok(match (subcommand, arguments) {
            ("get-master-addr-by-name", [_]) => Reply::Array(vec![ip, port]),
            ("master", [name]) => primary(Reply::Bulk(name.clone())),
            ("masters", []) => Reply::Array(vec![primary(Reply::text(PRIMARY_NAME))]),
            ("sentinels" | "replicas" | "slaves", [_]) => Reply::Array(Vec::new()),
            _ => return Err(unknown_subcommand(subcommand)),
        })
    }
}

async fn script(scripts: &Scripts, subcommand: &str, arguments: &[Word]) -> Result<Reply, Rejection> {
    Ok(match (subcommand, arguments) {
        ("load", [source]) => Reply::text(&scripts.load(source).await?.digest),
        ("exists", [_, ..]) => Reply::Array(
            arguments.iter().map(|digest| Reply::Integer(scripts.get(digest).is_some().into())).collect(),
        ),
        ("flush", [] | [_]) => {
            scripts.flush();
            Reply::ok()
        }
        _ => return Err(unknown_subcommand(subcommand)),
    })
}

fn script_program(scripts: &Scripts, script: Arc<Script>, input: (Vec<Word>, Vec<Word>)) -> Program<'_> {
    Program::Script(scripts, Arc::new(Invocation { script, input: Some(input) }))
}

/// Returns `KEYS` and `ARGV`.
fn split_keys(count: &[u8], words: &[Word]) -> Result<(Vec<Word>, Vec<Word>), Rejection> {
    let malformed = |why| Rejection::Malformed(format!("Number of keys can't be {why}"));
    let count = usize::try_from(integer(count)?).map_err(|_| malformed("negative"))?;
    let (keys, arguments) =
        words.split_at_checked(count).ok_or_else(|| malformed("greater than number of args"))?;
    Ok((keys.to_vec(), arguments.to_vec()))
}

fn address_label(addresses: Option<(SocketAddr, SocketAddr)>) -> String {
    addresses.map_or("redis-client".to_owned(), |(_, client)| format!("redis-client@{client}"))
}

fn unknown_subcommand(subcommand: &str) -> Rejection {
    Rejection::Malformed(format!("unknown subcommand or wrong number of arguments for '{subcommand}'"))
}
