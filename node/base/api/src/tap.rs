//! The ephemeral containers that an agent adds to pods. The agent creates them from these values, and the admission
//! policy of `mesh kube install` permits nothing else.

/// The program in the image of the mesh.
pub(crate) const PROGRAM: &str = "/usr/bin/mesh";

/// A kind of ephemeral container.
#[derive(Debug)]
pub struct ContainerKind {
    /// The start of its name, which a number follows.
    pub prefix: &'static str,
    pub command: [&'static str; 3],
    /// The command that the agent starts in it, whose input and output are their channel.
    pub exec: [&'static str; 3],
    pub working_directory: &'static str,
}

/// Redirects ports of its pod to itself, and splits their traffic. It runs as root, with `NET_ADMIN` alone.
pub const TAP: ContainerKind = ContainerKind {
    prefix: "mesh-tap-",
    command: [PROGRAM, "tap", "run"],
    exec: [PROGRAM, "tap", "connect"],
    // It has the socket between the two commands, because it is writable and private to the container.
    working_directory: "/dev",
};

/// Serves the volumes of its pod, each of which it mounts read-only as `/volumes/NAME`. It runs as the application's user.
pub const FILES: ContainerKind = ContainerKind {
    prefix: "mesh-files-",
    command: [PROGRAM, "tap", "wait"],
    exec: [PROGRAM, "tap", "files"],
    working_directory: "/volumes",
};

/// Like [`FILES`], with writable mounts. For `exec`, an admission policy can distinguish them only by their names.
pub const WRITABLE_FILES: ContainerKind = ContainerKind {
    prefix: "mesh-write-",
    ..FILES
};

/// The types of volumes that [`FILES`] may mount. Others may have credentials, or belong to the host.
pub const DATA_VOLUME_TYPES: [&str; 3] = ["persistentVolumeClaim", "ephemeral", "nfs"];

/// Returns whether `text` can name an image.
pub fn is_image(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}
