//! The host name, and the resource limits and usage of this process.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

#[cfg(unix)]
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The host's name; `localhost` if it has none.
pub fn host_name() -> String {
    raftlock::host_name().filter(|name| !name.is_empty()).unwrap_or_else(|| "localhost".to_owned())
}

/// The maximum number of file descriptors that this process may have open.
#[cfg(unix)]
pub fn descriptors_max() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Windows sets no limit.
#[cfg(windows)]
pub fn descriptors_max() -> usize {
    usize::MAX
}

/// Raises the limit on file descriptors to the maximum for this process. The usual limit of 1,024
/// exists only for programs that use `select`; nothing here does.
#[cfg(unix)]
pub fn raise_descriptors_max() -> std::io::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// The memory available to this process, in bytes: the machine's total, or the cgroup limit if that
/// is lower. `None` if unknown, such as on systems other than Linux.
pub fn memory_bytes() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        Some(total.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    });
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    machine.into_iter().chain(group_limits(&groups, read)).min()
}

/// The resource usage of a process.
pub struct ProcessUsage {
    /// The CPU time used since the process started.
    pub cpu_seconds: f64,
    pub memory_bytes: u64,
    /// When the process started, in Unix time.
    pub started: f64,
}

/// Returns this process's resource usage. `None` if unknown, such as on systems other than Linux.
pub fn process_usage() -> Option<ProcessUsage> {
    usage_of("self")
}

/// Returns the resource usage of the process with this PID.
pub fn usage_of(process: impl Display) -> Option<ProcessUsage> {
    let own = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Skip past the command name, which is in parentheses and may contain spaces. The next field is
    // number 3 in proc(5).
    let fields: Vec<&str> = own.rsplit_once(") ")?.1.split(' ').collect();
    let field = |number: usize| fields.get(number - 3)?.trim().parse::<u64>().ok();

    #[cfg(unix)]
    let units = Some((rustix::param::clock_ticks_per_second(), rustix::param::page_size()));
    #[cfg(windows)]
    let units = None::<(u64, usize)>;
    let (ticks_per_second, page_bytes) = units?;
    let seconds = |ticks: u64| ticks as f64 / ticks_per_second as f64;

    Some(ProcessUsage {
        cpu_seconds: seconds(field(14)? + field(15)?),
        memory_bytes: field(24)? * page_bytes as u64,
        started: (*BOOT_TIME)? + seconds(field(22)?),
    })
}

/// When this machine booted, in Unix time. Cached, because reading `/proc/stat` takes milliseconds
/// on large machines.
static BOOT_TIME: LazyLock<Option<f64>> = LazyLock::new(|| {
    let machine = fs::read_to_string("/proc/stat").ok()?;
    machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
});

/// Returns the memory limits of this process's cgroups and all their ancestors. `groups` is the
/// content of `/proc/self/cgroup`.
///
/// In a container, that file may list paths that exist only on the host. The container's own cgroup
/// is then mounted as the root of the hierarchy, so walking up the ancestors still finds its limit.
fn group_limits(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let Some(controller) = parts.next() else { continue };
        let Some(path) = parts.next() else { continue };
        let (root, file) = match controller {
            "" => ("/sys/fs/cgroup", "memory.max"),
            "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };

        let group = Path::new(root).join(path.trim_start_matches('/'));
        let directories = group.ancestors().take_while(|directory| directory.starts_with(root));
        // Without a limit, the file contains "max" or a number larger than any real memory size.
        limits.extend(
            directories
                .filter_map(|directory| read(&directory.join(file))?.trim().parse::<u64>().ok()),
        );
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limits_of_ancestor_cgroups_are_included() {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                "/sys/fs/cgroup/a/memory.max" => "900\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "800\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(group_limits("0::/a/b\n", read), [900]);
        assert_eq!(group_limits("8:pids:/\n4:memory:/docker/1f\n0::/\n", read), [800]);
        assert!(memory_bytes().is_none_or(|bytes| bytes > 1 << 20));
    }

    #[test]
    fn this_process_has_memory_and_started_after_2020() {
        let usage = process_usage();
        let is_plausible =
            |usage: &ProcessUsage| usage.memory_bytes > 1 << 16 && usage.started > 1.577e9;
        assert_eq!(usage.as_ref().is_some_and(is_plausible), cfg!(target_os = "linux"));
    }
}
