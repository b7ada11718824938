//! A Lua state (an interpreter instance) that runs scripts under a [`Budget`].
//!
//! Creating a state costs several times as much as running a lock script, so states and compiled
//! scripts are reused. No run may affect the next one, so `sandbox.lua` makes the globals and
//! libraries read-only. A script could still replace all its globals by assigning to `_ENV`.
//! [`PROLOGUE`] therefore makes `_ENV` a local variable, which lasts for only one run.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use mlua::chunk::ChunkMode;
use mlua::debug::HookTriggers;
use mlua::{Error, Function, Lua, LuaOptions, StdLib, Table, Value, VmState};
use tokio::time::Instant;

use super::Invocation;
use super::values::{command_words, from_lua, to_lua};
use crate::commands;
use crate::draft::{Draft, Stop};
use crate::rejection::{Rejection, quoted};
use crate::resp::{Reply, Word, keyword};

/// Prepended to each script. It has no newline, so the line numbers in errors stay correct.
const PROLOGUE: &[u8] = b"local _ENV, KEYS, ARGV = ...; ";

/// Instructions between two checks of the budget. Few, because one instruction can copy or compare
/// a long string.
const CHECK_INTERVAL: u32 = 4;

/// An upper bound on the number of Lua values that Rust code references at a time.
const REFERENCES_MAX: usize = 64;

/// What one run may use.
#[derive(Clone, Copy, Default)]
pub struct Budget {
    pub instructions: u32,
    pub memory_bytes: usize,
    pub time: Duration,
}

/// The run needed more than its budget.
pub struct OverBudget;

pub type Ran = Result<(Reply, Draft), Stop>;

pub struct Sandbox {
    lua: Lua,
    globals: Table,
    /// Compiled scripts by their digest.
    compiled: Table,
    run: Rc<RefCell<Option<Run>>>,
}

struct Run {
    draft: Draft,
    stop: Option<Stop>,
    /// What is left of the budget.
    left: Budget,
    is_over_budget: bool,
    checked: Instant,
    longest_interval: Duration,
}

impl Sandbox {
    pub fn new() -> Sandbox {
        Sandbox::try_new().expect("sandbox.lua is valid, and there is no memory limit yet")
    }

    fn try_new() -> mlua::Result<Sandbox> {
        let lua =
            Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        // mlua keeps the values that Rust references on a Lua stack, and panics if the memory limit
        // keeps that stack from growing. So grow it now, before there is a limit.
        drop((0..REFERENCES_MAX).map(|_| lua.create_table()).collect::<mlua::Result<Vec<_>>>()?);

        let run = Rc::new(RefCell::new(None::<Run>));
        let run_for_call = run.clone();
        let run_for_hook = run.clone();
        let call =
            lua.create_function(move |lua, (words, count, is_protected): (Table, usize, bool)| {
                let words = command_words(&words, count)?;
                let reply = run_for_call
                    .borrow_mut()
                    .as_mut()
                    .and_then(|run| run.call(&words, is_protected));
                to_lua(lua, reply.ok_or_else(|| Error::runtime("stopped"))?)
            })?;
        let globals = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(call)?;

        lua.set_global_hook(
            HookTriggers::new().every_nth_instruction(CHECK_INTERVAL),
            move |_, _| match run_for_hook.borrow_mut().as_mut().is_some_and(Run::charge) {
                true => Ok(VmState::Continue),
                false => Err(Error::runtime("over budget")),
            },
        )?;

        Ok(Sandbox { compiled: lua.create_table()?, lua, globals, run })
    }

    pub fn memory_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    pub fn run(
        &self,
        invocation: &Invocation,
        draft: Draft,
        budget: Budget,
    ) -> Result<Ran, OverBudget> {
        self.run.replace(Some(Run {
            draft,
            stop: None,
            left: budget,
            is_over_budget: false,
            checked: Instant::now(),
            longest_interval: Duration::ZERO,
        }));

        let returned = self
            .lua
            .set_memory_limit(self.memory_bytes() + budget.memory_bytes)
            .and_then(|_| self.call(invocation));
        let reply = self.lua.set_memory_limit(0).and(returned).and_then(|value| from_lua(&value));
        let run = self.run.take().expect("it was set above");

        match (run.stop, reply) {
            (Some(stop), _) => Ok(Err(stop)),
            (None, Ok(reply)) => Ok(Ok((reply, run.draft))),
            (None, Err(error)) => match root_cause(&error) {
                _ if run.is_over_budget => Err(OverBudget),
                Error::MemoryError(_) | Error::StackError => Err(OverBudget),
                Error::RuntimeError(message) | Error::SyntaxError { message, .. } => {
                    Ok(Err(failed(message)))
                }
                other => Ok(Err(failed(&other.to_string()))),
            },
        }
    }

    fn call(&self, invocation: &Invocation) -> mlua::Result<Value> {
        let script = &invocation.script;
        let function = match self.compiled.raw_get::<Option<Function>>(script.digest.as_str())? {
            Some(function) => function,
            None => {
                let chunk =
                    self.lua.load([PROLOGUE, &script.source].concat()).set_mode(ChunkMode::Text);
                let function = chunk
                    .set_name("=script")
                    .set_environment(self.globals.clone())
                    .into_function()?;
                self.compiled.raw_set(script.digest.as_str(), &function)?;
                function
            }
        };

        let Some((keys, arguments)) = &invocation.input else { return Ok(Value::Nil) };
        function.call((&self.globals, self.list(keys)?, self.list(arguments)?))
    }

    fn list(&self, words: &[Word]) -> mlua::Result<Table> {
        let list = self.lua.create_table_with_capacity(words.len(), 0)?;
        words.iter().try_for_each(|word| list.raw_push(self.lua.create_string(word)?))?;
        Ok(list)
    }
}

impl Run {
    /// Executes `redis.call` or `redis.pcall`. Returns `None` to stop the script.
    fn call(&mut self, words: &[Word], is_protected: bool) -> Option<Reply> {
        let (command, arguments) = words.split_first()?;
        let stop = match commands::run(&mut self.draft, &keyword(command), arguments) {
            Ok(reply) => return Some(reply),
            // `redis.pcall` catches only what Redis would have raised too.
            Err(Stop::Rejected(error @ Rejection::Malformed(_))) if is_protected => {
                return Some(Reply::Error(error.to_string()));
            }
            Err(Stop::Rejected(Rejection::UnknownCommand(command))) => failed(&format!(
                "'{command}' is not a lock command, and RaftLock stores only locks"
            )),
            Err(stop) => stop,
        };
        self.stop = Some(stop);
        None
    }

    /// Charges the instructions and the time since the last check to the budget, and returns
    /// whether the script may continue. The longest interval between two checks is not charged,
    /// because the operating system may have paused the thread.
    fn charge(&mut self) -> bool {
        let interval = std::mem::replace(&mut self.checked, Instant::now()).elapsed();
        self.left.time = self.left.time.saturating_sub(interval.min(self.longest_interval));
        self.longest_interval = self.longest_interval.max(interval);
        self.left.instructions = self.left.instructions.saturating_sub(CHECK_INTERVAL);
        self.is_over_budget = self.left.instructions == 0 || self.left.time.is_zero();
        !self.is_over_budget
    }
}

fn root_cause(error: &Error) -> &Error {
    match error {
        Error::CallbackError { cause, .. } | Error::BadArgument { cause, .. } => root_cause(cause),
        other => other,
    }
}

/// The error for a failed script. The code `ERR` is reserved for what Redis would reject too. This
/// script may work in Redis, which has more commands and libraries, so the code is `NOTALOCK`.
fn failed(message: &str) -> Stop {
    let message = quoted(message.lines().next().unwrap_or_default().as_bytes());
    Rejection::NotALock(format!("the script failed and changed nothing: {message}")).into()
}
