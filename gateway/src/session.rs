//! The state of one Redis client, and the commands that are not about keys.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::admission::Admission;
use crate::arrival::Arrival;
use crate::cluster::{Caller, Credentials, Health, PATIENCE, Releaser, Servers};
use crate::commands;
use crate::inbox::RedisRequest;
use crate::logins::{Login, Logins};
use crate::order::{LockOrderEntry, Order};
use crate::origin::CommandOrigin;
use crate::recent::RecentGrants;
use crate::rejection::{Rejection, RejectionLog};
use crate::resp::{Protocol, Reply, Word, integer, keyword};
use crate::script::{Invocation, Script, Scripts};
use crate::sentinel::{Primary, own_host};
use crate::transaction::Transaction;
use crate::window::{Executed, Scope, Vacancy, Window};
use crate::work::{ParsedRequest, Program};

/// The Redis version that the gateway reports. From 8.4 on, the .NET client StackExchange.Redis
/// uses `DELEX` and `SET IFEQ` for locks. With a lower version it would use `MULTI`, which the
/// gateway does not support.
const REDIS_VERSION: &str = "8.4.0";

/// A client's name is truncated to this length, because it becomes part of the lock owner, which is
/// limited to 256 bytes.
const NAME_BYTES_MAX: usize = 100;

/// How long a client may run scripts before its password is checked again. The servers check the
/// password on every lock call, but a script may make no such call.
const PASSWORD_TRUST: Duration = Duration::from_secs(1);

/// How long a connection stays open after its password was rejected, so that the client can send
/// `AUTH` on it. Much shorter than the time between a library's renewals and the end of its lease.
const REAUTH_LIMIT: Duration = Duration::from_secs(1);

/// What all connections of a gateway share.
pub struct Shared {
    pub servers: Arc<Servers>,
    pub health: Health,
    pub scripts: Arc<Scripts>,
    pub admission: Admission,
    /// Permits for pipelined commands, which start while an earlier command of their connection is
    /// still running.
    pub pipelined: Arc<Semaphore>,
    pub order: Arc<Order>,
    pub releaser: Releaser,
    pub grants: RecentGrants,
    pub logins: Logins,
    pub log: RejectionLog,
    pub ttl_if_missing: Option<Duration>,
    /// Whether every client must authenticate.
    pub is_public: bool,
    /// Whether any client has used the gateway as its sentinel.
    pub is_sentinel: AtomicBool,
}

/// A command or script on locks, which is ready to start.
pub struct KeyCommand {
    pub scope: Scope,
    work: ParsedRequest,
    credentials: Credentials,
    arrived: Arrival,
}

pub enum Handled {
    Replied(Reply),
    /// The request is a command on keys that has yet to run. Its script, if any, is loaded, and the
    /// password has been checked.
    Prepared(KeyCommand),
}

pub struct Session {
    shared: Arc<Shared>,
    /// The reply to `CLIENT ID`.
    id: i64,
    origin: Arc<CommandOrigin>,
    /// The gateway's address as the client reached it, and the client's. `None` on a Unix socket.
    addresses: Option<(SocketAddr, SocketAddr)>,
    /// The name that the client has used for the gateway in its TLS handshake.
    pub tls_name: Option<String>,
    /// From `CLIENT SETNAME`.
    name: Option<String>,
    /// Identifies the client in logs and in lock owners: its name, or else its address.
    label: String,
    /// `None` until the client has authenticated, if it must.
    credentials: Option<Credentials>,
    /// `None` unless the client has sent a valid password.
    login: Option<Login>,
    /// When to close the connection after that password was rejected, unless the client tries
    /// to authenticate again first.
    reauth_deadline: Option<Instant>,
    password_trusted_until: Instant,
    database: u16,
    /// Whether the last command got no response from the cluster.
    has_timed_out: bool,
    pub protocol: Protocol,
    /// The connection closes after this reply.
    pub is_over: bool,
}

impl Session {
    pub fn new(
        shared: Arc<Shared>,
        id: i64,
        addresses: Option<(SocketAddr, SocketAddr)>,
    ) -> Session {
        let origin = Arc::<CommandOrigin>::default();
        origin.set_identity(shared.order.next_number());
        Session {
            credentials: (!shared.is_public).then_some(Credentials::Gateway),
            shared,
            id,
            origin,
            addresses,
            tls_name: None,
            name: None,
            label: address_label(addresses),
            login: None,
            reauth_deadline: None,
            password_trusted_until: Instant::now(),
            database: 0,
            has_timed_out: false,
            protocol: Protocol::Resp2,
            is_over: false,
        }
    }

    pub fn is_authenticated(&self) -> bool {
        self.credentials.is_some()
    }

    /// Waits until the client's password has been rejected, on any connection, and the client has
    /// sent neither `AUTH` nor `HELLO` for [`REAUTH_LIMIT`] since. Cancel safe.
    pub async fn reauth_overdue(&mut self) {
        let Some(login) = &self.login else { return std::future::pending().await };
        login.rejected().await;

        let deadline = *self.reauth_deadline.get_or_insert_with(|| Instant::now() + REAUTH_LIMIT);
        tokio::time::sleep_until(deadline).await;
    }

    pub fn window(&self) -> Window {
        Window::new(self.shared.pipelined.clone())
    }

    pub fn order(&self) -> Arc<Order> {
        self.shared.order.clone()
    }

    /// Cancels the client's acquires that have not been sent.
    pub fn hang_up(&self) {
        self.origin.has_hung_up.store(true, Ordering::Relaxed);
    }

    /// Prepares a request that can run concurrently with others. Returns `None` if the request
    /// needs [`execute`](Self::execute).
    pub fn key_command(
        &self,
        RedisRequest { words, arrived }: &RedisRequest,
    ) -> Option<KeyCommand> {
        let (command, arguments) = words.split_first()?;
        let command = keyword(command);
        let scripts = &self.shared.scripts;
        let program = match (command.as_str(), arguments) {
            ("eval" | "evalsha", _) if self.needs_password_check() => return None,
            ("eval", [source, count, rest @ ..]) => script_program(
                scripts,
                scripts.get_by_source(source)?,
                split_keys(count, rest).ok()?,
            ),
            ("evalsha", [digest, count, rest @ ..]) => {
                script_program(scripts, scripts.get(digest)?, split_keys(count, rest).ok()?)
            }
            _ => Program::Command(command, arguments.to_vec()),
        };

        let prepared = self.prepare(program, self.credentials.clone()?, *arrived);
        if prepared.scope.names.is_empty() { None } else { Some(prepared) }
    }

    pub fn start(&self, command: KeyCommand, window: &mut Window, vacancy: Vacancy) {
        let KeyCommand { scope, work, credentials, arrived } = command;
        let shared = self.shared.clone();
        let origin = self.origin.clone();
        let client = self.label.clone();
        let caller = Caller {
            servers: shared.servers.clone(),
            credentials,
            deadline: self.deadline(arrived),
        };
        let lock_order = LockOrderEntry::new(self.order(), shared.order.next_number());
        let names = scope.names.clone();

        window.start(vacancy, scope, move |pipeline_slot| async move {
            let admitted = shared.admission.admit(&work).await?;

            let releaser = &shared.releaser;
            let grants = &shared.grants;
            let client = &*client;
            let origin = &origin;
            Transaction {
                work,
                caller,
                admitted,
                releaser,
                grants,
                client,
                origin,
                arrived,
                pipeline_slot,
                lock_order,
            }
            .execute(&names)
            .await
        });
    }

    /// Executes a request while no other command of the connection is running.
    pub async fn execute(
        &mut self,
        RedisRequest { words, arrived }: &RedisRequest,
    ) -> Result<Handled, Rejection> {
        let command = words.first().map(|word| keyword(word)).unwrap_or_default();
        let arguments = words.get(1..).unwrap_or_default();
        let deadline = self.deadline(*arrived);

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
                let handled = self.execute_authenticated(command, arguments, *arrived).await;
                return handled.inspect_err(|rejection| self.note(rejection));
            }
        };

        // Even a failed attempt shows that this client authenticates again without reconnecting.
        if matches!(command.as_str(), "auth" | "hello") {
            self.login = self
                .credentials
                .as_ref()
                .and_then(|credentials| self.shared.logins.add(credentials));
            self.reauth_deadline = None;
        }
        reply.map(Handled::Replied)
    }

    /// Returns the reply to a [`KeyCommand`].
    pub fn conclude(&mut self, result: Executed) -> Reply {
        self.has_timed_out = matches!(result, Err(Rejection::NoLeader(_)));
        if self.has_timed_out
            && let Some(credentials) = &self.credentials
        {
            // If this gateway is partitioned, close the connection. Only that makes a Sentinel
            // client look for another gateway.
            let is_partitioned = self.shared.health.check(credentials, PATIENCE).is_err();
            self.is_over |= is_partitioned && self.shared.is_sentinel.load(Ordering::Relaxed);
        }
        result.unwrap_or_else(|rejection| {
            self.note(&rejection);
            self.reject(&rejection)
        })
    }

    /// A client whose password is no longer valid must authenticate again.
    fn note(&mut self, rejection: &Rejection) {
        if !matches!(rejection, Rejection::NoAuth(_)) {
            return;
        }
        if let Some(login) = &self.login {
            login.reject();
        }
        if self.shared.is_public {
            self.credentials = None;
        }
    }

    /// The deadline of a command. The timeout normally starts now, so that waiting in a long
    /// pipeline does not count. But in an outage, each pipelined command would then wait for a full
    /// timeout, one after another. So if the previous command timed out, the timeout starts at the
    /// request's arrival.
    fn deadline(&self, arrived: Arrival) -> Instant {
        let start = if self.has_timed_out { arrived.earliest } else { Instant::now() };
        start + PATIENCE
    }

    fn needs_password_check(&self) -> bool {
        self.shared.is_public && self.password_trusted_until <= Instant::now()
    }

    fn prepare(&self, program: Program, credentials: Credentials, arrived: Arrival) -> KeyCommand {
        let work = ParsedRequest {
            program,
            database: self.database,
            ttl_if_missing: self.shared.ttl_if_missing,
        };
        let scope = Scope {
            names: work.declared_names(),
            may_use_other_keys: work.may_use_undeclared_keys(),
        };
        KeyCommand { scope, work, credentials, arrived }
    }

    pub fn reject(&self, rejection: &Rejection) -> Reply {
        self.shared.log.note(&self.label, rejection);
        Reply::Error(match rejection {
            // Do not reveal details about the servers to an unauthenticated client.
            Rejection::NoLeader(_) if !self.is_authenticated() => {
                "NOLEADER cannot check the password with the cluster; retry, or see the gateway's log"
                    .to_owned()
            }
            _ => rejection.to_string(),
        })
    }

    async fn execute_authenticated(
        &mut self,
        command: String,
        arguments: &[Word],
        arrived: Arrival,
    ) -> Result<Handled, Rejection> {
        let Some(credentials) = self.credentials.clone() else {
            return Err(Rejection::NoAuth(
                "Authentication required. Use a RaftLock auth token as the password".to_owned(),
            ));
        };
        let shared = self.shared.clone();
        let caller = Caller {
            servers: shared.servers.clone(),
            credentials,
            deadline: self.deadline(arrived),
        };

        if matches!(command.as_str(), "eval" | "evalsha" | "script") && self.needs_password_check()
        {
            self.check_password(&caller).await?;
        }

        let program = match (command.as_str(), arguments) {
            ("eval", [source, count, rest @ ..]) => {
                let input = split_keys(count, rest)?;
                script_program(&shared.scripts, shared.scripts.load(source).await?, input)
            }
            ("evalsha", [digest, count, rest @ ..]) => {
                let input = split_keys(count, rest)?;
                script_program(
                    &shared.scripts,
                    shared.scripts.get(digest).ok_or(Rejection::NoScript)?,
                    input,
                )
            }
            ("script", [subcommand, rest @ ..]) => {
                return script(&shared.scripts, &keyword(subcommand), rest)
                    .await
                    .map(Handled::Replied);
            }
            ("ping", [] | [_]) => {
                shared.health.check(&caller.credentials, Duration::ZERO)?;
                let pong = arguments
                    .first()
                    .cloned()
                    .map_or(Reply::Status("PONG".to_owned()), Reply::Bulk);
                return Ok(Handled::Replied(pong));
            }
            ("sentinel", [subcommand, rest @ ..]) => {
                return self
                    .primary(&caller)
                    .await?
                    .look_up(&keyword(subcommand), rest)
                    .map(Handled::Replied);
            }
            _ => match self.connection_command(&command, arguments)? {
                Some(reply) => return Ok(Handled::Replied(reply)),
                None => Program::Command(command, arguments.to_vec()),
            },
        };
        Ok(Handled::Prepared(self.prepare(program, caller.credentials, arrived)))
    }

    /// Executes a command that concerns only the connection. Returns `None` for any other command.
    fn connection_command(
        &mut self,
        command: &str,
        arguments: &[Word],
    ) -> Result<Option<Reply>, Rejection> {
        Ok(Some(match (command, arguments) {
            ("echo", [text]) => Reply::Bulk(text.clone()),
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
            ("role", []) => Reply::Array(vec![
                Reply::text("master"),
                Reply::Integer(0),
                Reply::Array(Vec::new()),
            ]),
            ("client", [subcommand, rest @ ..]) => match (keyword(subcommand).as_str(), rest) {
                ("setname", [name]) => self.set_name(name).map(|()| Reply::ok())?,
                ("getname", []) => self.name.as_ref().map_or(Reply::Nil, Reply::text),
                ("setinfo", [_, _]) => Reply::ok(),
                ("id", []) => Reply::Integer(self.id),
                (other, _) => return Err(Rejection::unknown_subcommand(other)),
            },
            // Close the connection, or the following commands would run immediately while the
            // client believes that they are queued.
            ("multi", _) => {
                self.is_over = true;
                return Err(Rejection::NotALock(
                    "MULTI is not supported; use a Lua script instead. Closing the connection"
                        .to_owned(),
                ));
            }
            (
                "ping" | "echo" | "role" | "client" | "sentinel" | "eval" | "evalsha" | "script",
                _,
            ) => {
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
        let checked = caller.authenticate().await;
        self.has_timed_out = matches!(checked, Err(Rejection::NoLeader(_)));
        checked?;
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

        let mut options = arguments.get(1..).unwrap_or_default();
        let mut password = None;
        let mut name = None;
        while let [option, rest @ ..] = options {
            match (keyword(option).as_str(), rest) {
                ("auth", [_, given, rest @ ..]) => {
                    password = Some(given);
                    options = rest;
                }
                ("setname", [given, rest @ ..]) => {
                    name = Some(given);
                    options = rest;
                }
                _ => return Err(Rejection::Malformed("Syntax error in HELLO option".to_owned())),
            }
        }

        if let Some(password) = password {
            self.authenticate(password, deadline).await?;
        }
        if let Some(name) = name {
            self.set_name(name)?;
        }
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

    async fn primary(&self, caller: &Caller) -> Result<Primary, Rejection> {
        let Some((address, _)) = self.addresses else {
            return Err(Rejection::Refused(
                "SENTINEL needs TCP; connect to the Unix socket directly, without Sentinel"
                    .to_owned(),
            ));
        };
        self.shared.is_sentinel.store(true, Ordering::Relaxed);
        let is_down = self.shared.health.check(&caller.credentials, Duration::ZERO).is_err();
        let host = own_host(address, self.tls_name.as_deref(), caller.deadline).await;
        Ok(Primary { host, port: address.port(), is_down })
    }
}

async fn script(
    scripts: &Scripts,
    subcommand: &str,
    arguments: &[Word],
) -> Result<Reply, Rejection> {
    Ok(match (subcommand, arguments) {
        ("load", [source]) => Reply::text(&scripts.load(source).await?.digest),
        ("exists", [_, ..]) => Reply::Array(
            arguments
                .iter()
                .map(|digest| Reply::Integer(scripts.get(digest).is_some().into()))
                .collect(),
        ),
        ("flush", [] | [_]) => {
            scripts.flush();
            Reply::ok()
        }
        _ => return Err(Rejection::unknown_subcommand(subcommand)),
    })
}

fn script_program(
    scripts: &Arc<Scripts>,
    script: Arc<Script>,
    input: (Vec<Word>, Vec<Word>),
) -> Program {
    Program::Script(scripts.clone(), Arc::new(Invocation { script, input: Some(input) }))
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
