//! The memory limit of this process's cgroup.

use std::path::Path;

/// Version 1 of cgroups writes a number near `i64::MAX` for no limit.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// Returns the lowest limit of the cgroup and its ancestors. A container may have its own cgroup mounted as the root,
/// although the list names the path on the host; the search then finds it as the last ancestor.
pub(super) fn find_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits = Vec::new();
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (root, names): (_, &[&str]) = match fields.next() {
            // Above `memory.high`, the kernel slows a process down until it stops serving.
            Some("") => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            // Only `memory.stat` includes ancestors that are not mounted.
            Some(controllers) if controllers.split(',').any(|name| name == "memory") => (
                "/sys/fs/cgroup/memory",
                &["memory.limit_in_bytes", "memory.stat"],
            ),
            _ => continue,
        };
        let own = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        for group in own.ancestors() {
            let directory = Path::new(root).join(group);
            let texts = names.iter().filter_map(|name| read(&directory.join(name)));
            limits.extend(texts.filter_map(|text| parse_limit(&text)));
        }
    }
    limits
        .into_iter()
        .min()
        .filter(|limit| *limit < UNLIMITED_BYTES)
}

fn parse_limit(text: &str) -> Option<u64> {
    let parse = |line: &str| {
        line.trim_start_matches("hierarchical_memory_limit ")
            .parse()
            .ok()
    };
    text.lines().find_map(parse)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    cgroup_limit,
    ["0::/a/b\n4:cpu,memory:/c\0max\nhierarchical_memory_limit 64"],
    |text: &str| {
        let (groups, file) = text.split_once('\0').unwrap_or((text, ""));
        let limit = find_limit(|path| {
            let is_list = path == Path::new("/proc/self/cgroup");
            assert!(is_list || path.starts_with("/sys/fs/cgroup"));
            Some(if is_list { groups } else { file }.to_owned())
        });
        assert!(limit.is_none_or(|bytes| file.contains(&bytes.to_string())));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_the_process_counts() {
        const NONE_V1: &str = "9223372036854771712\n";
        let check = |groups: &str, files: &[(&str, &str)], expected: Option<u64>| {
            let read = |path: &Path| match path.strip_prefix("/sys/fs/cgroup") {
                Ok(path) => files
                    .iter()
                    .find(|(name, _)| Path::new(name) == path)
                    .map(|(_, text)| (*text).to_owned()),
                Err(_) => Some(groups.to_owned()),
            };
            assert_eq!(find_limit(read), expected, "{groups} {files:?}");
        };
        check("0::/\n", &[("memory.max", "256\n")], Some(256));
        check("0::/\n", &[("memory.max", "max\n")], None);
        check(
            "0::/a/b:c\n",
            &[("a/b:c/memory.max", "512\n"), ("a/memory.max", "900\n")],
            Some(512),
        );
        check(
            "0::/a/b\n",
            &[("a/b/memory.max", "max\n"), ("a/memory.high", "128\n")],
            Some(128),
        );
        check("0::/a\n", &[("other/memory.max", "1\n")], None);
        let v1 = "5:cpu:/other\n4:memory:/docker/1\n0::/\n";
        check(
            v1,
            &[("memory/docker/1/memory.limit_in_bytes", "256\n")],
            Some(256),
        );
        check(v1, &[("memory/memory.limit_in_bytes", "256\n")], Some(256));
        check(
            v1,
            &[
                ("memory/memory.limit_in_bytes", NONE_V1),
                ("memory/other/memory.limit_in_bytes", "1\n"),
            ],
            None,
        );
        check(
            v1,
            &[(
                "memory/memory.stat",
                "rss 1\nhierarchical_memory_limit 64\n",
            )],
            Some(64),
        );
        check("", &[], None);
    }
}
