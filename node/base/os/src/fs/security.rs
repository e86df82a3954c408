//! Reads and sets the access lists of Windows. [`super::access_list`] decides what they contain.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::OpenOptionsExt as _;
use std::os::windows::io::AsRawHandle;
use std::path::Path;

use windows_permissions::constants::{AceFlags, AceType, SeObjectType, SecurityInformation};
use windows_permissions::utilities::current_process_sid;
use windows_permissions::{Ace, LocalBox, SecurityDescriptor, Sid, wrappers};
use winsafe::prelude::Handle as _;
use winsafe::{HACCESSTOKEN, co};

use super::access_list::{
    self, ADMINISTRATORS, AccessList, EVERYONE, Entry, FULL_CONTROL, Object, Trusted,
};
use super::system::{
    FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, check_name, has_code,
    open_attributes, open_when_shared,
};
use super::{Expected, OtherAccess, OtherReaders, ServiceRights};
use crate::shell;

const FILE_LIST_DIRECTORY: u32 = 0x1;
const READ_CONTROL: u32 = 0x0002_0000;
const WRITE_DAC: u32 = 0x0004_0000;
const WRITE_OWNER: u32 = 0x0008_0000;
const GENERIC_WRITE: u32 = 0x4000_0000;
const FILE_SHARE_READ: u32 = 0x1;
const FILE_SHARE_DELETE: u32 = 0x4;

/// The errors of a file system without access lists: `ERROR_INVALID_FUNCTION`, `ERROR_NOT_SUPPORTED`,
/// `ERROR_CALL_NOT_IMPLEMENTED` and `ERROR_NO_SECURITY_ON_OBJECT`.
const NO_LISTS: [i32; 4] = [1, 50, 120, 1350];

/// The most entries of a service's directory whose owners are checked.
const ENTRIES_MAX: usize = 4096;

pub(super) fn create_private(path: &Path) -> io::Result<File> {
    check_name(path)?;
    // The file inherits a list at first. Without sharing, no process can open it for its content meanwhile.
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .access_mode(GENERIC_WRITE | READ_CONTROL | WRITE_DAC)
        .share_mode(FILE_SHARE_DELETE)
        .open(path)?;
    if let Err(error) = where_supported(path, make_private(&file, false)) {
        drop(file);
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(file)
}

pub(super) fn create_private_dir_all(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    check_name(path)?;
    if let Some(parent) = path.parent() {
        create_private_dir_all(parent)?;
    }
    match fs::create_dir(path) {
        Ok(()) => make_dir_private(path),
        Err(_) if path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) fn create_service_dir(
    path: &Path,
    service: Option<(&str, ServiceRights)>,
) -> io::Result<()> {
    let sid = service.map(|(account, _)| {
        access_list::service_sid(account)
            .ok_or_else(|| io::Error::other(format!("{account} is not the account of a service")))
    });
    let sid = sid.transpose()?;
    let service = sid.as_deref().zip(service.map(|(_, rights)| rights));
    check_name(path)?;
    if let Err(error) = fs::create_dir(path)
        && error.kind() != ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    // While it is open without sharing, no process can replace it or turn it into a junction.
    let mut options = OpenOptions::new();
    options
        .access_mode(FILE_LIST_DIRECTORY | READ_CONTROL | WRITE_DAC | WRITE_OWNER)
        .share_mode(FILE_SHARE_READ)
        .custom_flags(FILE_FLAG_BACKUP_SEMANTICS | FILE_FLAG_OPEN_REPARSE_POINT);
    let directory = open_when_shared(&options, path)?;
    if !directory.metadata()?.is_dir() {
        return Err(io::Error::other(
            "it is a link, a junction or a file, and not a directory; remove it",
        ));
    }
    let protect = || {
        check_owner(&directory, "it")?;
        let list = access_list::to_sddl(&access_list::service_entries(service), true);
        set(&directory, &format!("O:{ADMINISTRATORS}{list}"))?;
        // Until now, the inherited list may have let any user add entries.
        for entry in fs::read_dir(path)?.take(ENTRIES_MAX) {
            let entry = entry?;
            match open_attributes(&entry.path(), READ_CONTROL, FILE_FLAG_OPEN_REPARSE_POINT) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => check_owner(&opened?, &format!("its entry {:?}", entry.file_name()))?,
            }
        }
        Ok(())
    };
    where_supported(path, protect())
}

fn check_owner(file: &File, subject: &str) -> io::Result<()> {
    let owner = read(file)?.owner;
    if access_list::is_trusted(&owner, &user()?) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{subject} belongs to {}, who could read or change the files of the service; remove it",
        account_name(&owner)
    )))
}

pub(super) fn other_readers(path: &Path) -> io::Result<Option<OtherReaders>> {
    let trusted = Trusted::user(user()?);
    Ok(read_stored(path)?.and_then(|list| describe_readers(path, &list, &trusted)))
}

pub(super) fn other_access(path: &Path, expected: Expected<'_>) -> io::Result<Option<OtherAccess>> {
    let trusted = Trusted {
        user: user()?,
        service: expected.service.and_then(access_list::service_sid),
    };
    let object = match (path.is_dir(), expected.reads_new_files) {
        (false, _) => Object::File,
        (true, false) => Object::Directory,
        (true, true) => Object::IncludedDirectory,
    };
    Ok(read_stored(path)?.map(|list| {
        let writers = list.other_writers(&trusted, object);
        OtherAccess {
            readers: describe_readers(path, &list, &trusted),
            writers: writers.into_iter().map(account_name).collect(),
        }
    }))
}

fn describe_readers(path: &Path, list: &AccessList, trusted: &Trusted) -> Option<OtherReaders> {
    let names = Vec::from_iter(list.other_readers(trusted).into_iter().map(account_name));
    if names.is_empty() {
        return None;
    }
    let file = shell::word(&path.to_string_lossy());
    let removal = Vec::from_iter(list.removal(trusted).iter().map(|word| shell::word(word)));
    Some(OtherReaders {
        who: names.join(", "),
        // An inherited entry cannot be removed before it has become the file's own.
        command: format!(
            "icacls {file} /inheritance:d; icacls {file} {}",
            removal.join(" ")
        ),
    })
}

pub(super) fn restrict_file(file: &File) -> io::Result<()> {
    if !winapi_util::file::typ(file)?.is_disk() {
        return Ok(());
    }
    let restrict = || {
        let list = read(file)?;
        // On a file system without lists, every file belongs to Everyone.
        if list.owner == EVERYONE || list.other_readers(&Trusted::user(user()?)).is_empty() {
            return Ok(());
        }
        make_private(file, false)
    };
    match restrict() {
        Err(error) if has_code(&error, &NO_LISTS) => Ok(()),
        result => result,
    }
}

pub(super) fn restrict_dir(path: &Path) -> io::Result<()> {
    match other_readers(path)? {
        Some(_) => make_dir_private(path),
        None => Ok(()),
    }
}

pub(super) fn copy_access(file: &File, path: &Path, _old: &Metadata) -> io::Result<()> {
    let copy = || {
        let old = read(&open_attributes(path, READ_CONTROL, 0)?)?;
        set(file, &access_list::to_sddl(&old.for_successor(), false))
    };
    where_supported(path, copy())
}

/// Without elevation, the token of an administrator has the group only for entries that deny access.
pub(super) fn is_elevated() -> bool {
    winsafe::ConvertStringSidToSid(ADMINISTRATORS)
        .and_then(|group| HACCESSTOKEN::NULL.CheckTokenMembership(&group))
        .unwrap_or(false)
}

fn make_dir_private(path: &Path) -> io::Result<()> {
    let directory = open_attributes(path, READ_CONTROL | WRITE_DAC, 0);
    let result = directory.and_then(|directory| make_private(&directory, true));
    where_supported(path, result)
}

fn make_private(file: &File, is_directory: bool) -> io::Result<()> {
    let entries = read(file)?.private(&user()?);
    set(file, &access_list::to_sddl(&entries, is_directory))
}

/// Ignores the error if the file system of `path` has no access lists.
fn where_supported(path: &Path, result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if has_code(&error, &NO_LISTS) || !has_lists(path) => Ok(()),
        result => result,
    }
}

/// Returns `false` only if the file system reports that it stores no access lists.
fn has_lists(path: &Path) -> bool {
    let flags = || {
        let path = std::path::absolute(path).ok()?;
        let root = winsafe::GetVolumePathName(path.to_str()?).ok()?;
        let mut flags = co::FILE_VOL::default();
        winsafe::GetVolumeInformation(Some(&root), None, None, None, Some(&mut flags), None)
            .ok()?;
        Some(flags)
    };
    flags().is_none_or(|flags| flags.has(co::FILE_VOL::PERSISTENT_ACLS))
}

fn user() -> io::Result<String> {
    Ok(current_process_sid()?.to_string())
}

/// Returns the SID itself if it has no name, as after the removal of its account.
fn account_name(sid: &str) -> String {
    let parsed = sid.parse::<LocalBox<Sid>>();
    match parsed.and_then(|sid| wrappers::LookupAccountSid(&sid)) {
        Ok((name, domain)) if domain.is_empty() => name.display().to_string(),
        Ok((name, domain)) => format!(r"{}\{}", domain.display(), name.display()),
        Err(_) => sid.to_owned(),
    }
}

/// Returns `None` if the file system has no access lists.
fn read_stored(path: &Path) -> io::Result<Option<AccessList>> {
    if !has_lists(path) {
        return path.metadata().map(|_| None);
    }
    match read(&open_attributes(path, READ_CONTROL, 0)?) {
        Err(error) if has_code(&error, &NO_LISTS) => Ok(None),
        list => list.map(Some),
    }
}

fn read(file: &File) -> io::Result<AccessList> {
    let parts = SecurityInformation::Owner | SecurityInformation::Dacl;
    let descriptor = wrappers::GetSecurityInfo(file, SeObjectType::SE_FILE_OBJECT, parts)?;
    let text = wrappers::ConvertSecurityDescriptorToStringSecurityDescriptor(
        &descriptor,
        SecurityInformation::Dacl,
    )?;
    // `dacl` panics for a null list, which permits everything.
    let is_null = text.to_string_lossy().contains("NO_ACCESS_CONTROL");
    let list = if is_null { None } else { descriptor.dacl() };
    let entries = match list {
        Some(list) => (0..list.len())
            .filter_map(|index| entry(list.get_ace(index)?))
            .collect(),
        None => vec![Entry::allow(EVERYONE, FULL_CONTROL)],
    };
    let owner = descriptor.owner();
    Ok(AccessList {
        owner: owner.map_or_else(|| EVERYONE.to_owned(), Sid::to_string),
        entries,
    })
}

/// The conditions of entries are not evaluated: such an entry allows nothing, and always denies.
fn entry(ace: &Ace) -> Option<Entry> {
    let kind = ace.ace_type();
    let is_allowed = kind == AceType::ACCESS_ALLOWED_ACE_TYPE;
    let is_denied =
        kind == AceType::ACCESS_DENIED_ACE_TYPE || kind == AceType::ACCESS_DENIED_CALLBACK_ACE_TYPE;
    if !(is_allowed || is_denied) || ace.flags().contains(AceFlags::InheritOnly) {
        return None;
    }
    Some(Entry {
        account: ace.sid()?.to_string(),
        rights: ace.mask().bits(),
        is_allowed,
    })
}

/// Sets the list of `sddl`, and its owner if it has one.
fn set(file: &File, sddl: &str) -> io::Result<()> {
    /// The wrapper requires a mutable value.
    struct Borrowed<'a>(&'a File);
    impl AsRawHandle for Borrowed<'_> {
        fn as_raw_handle(&self) -> std::os::windows::io::RawHandle {
            self.0.as_raw_handle()
        }
    }
    let descriptor = sddl.parse::<LocalBox<SecurityDescriptor>>()?;
    let mut parts = SecurityInformation::Dacl | SecurityInformation::ProtectedDacl;
    parts.set(SecurityInformation::Owner, descriptor.owner().is_some());
    let set_as = |kind| {
        let (owner, list) = (descriptor.owner(), descriptor.dacl());
        wrappers::SetSecurityInfo(&mut Borrowed(file), kind, parts, owner, None, list, None)
    };
    set_as(SeObjectType::SE_FILE_OBJECT)?;
    // Wine adds the entries of the parent even to a protected list, unless the handle is passed as a kernel object.
    let is_added = |entry: &Entry| !sddl.contains(&format!(";{})", entry.account));
    if read(file)?.entries.iter().any(is_added) {
        set_as(SeObjectType::SE_KERNEL_OBJECT)?;
    }
    Ok(())
}
