//! Counts the round trips of a file system, in virtual time.

use std::cell::Cell;
use std::ops::Range;

use nix::libc;
use russh_sftp::protocol::StatusCode;
use tokio::time::sleep;

use super::*;
use crate::volume::client::with_mode;
use crate::volume::inodes::CACHE_DURATION;

const ROUND_TRIP: Duration = Duration::from_millis(50);
const FILES: usize = 15_000;
const PART_ENTRIES: usize = 1_500;

/// An agent with one large directory.
#[derive(Default)]
struct MockAgent {
    round_trips: Cell<usize>,
    listings: Cell<usize>,
    listed_entries: Cell<usize>,
    fails_listings: Cell<bool>,
    /// The size that `LSTAT` reports. Listings report 0.
    file_bytes: Cell<u64>,
}

impl MockAgent {
    async fn serve_during(&self, client: &SftpClient, work: impl Future<Output = ()>) {
        let serving = async {
            loop {
                sleep(ROUND_TRIP).await;
                let has_requests = client.answer_all(|request| self.answer(&request));
                self.round_trips
                    .update(|count| count + usize::from(has_requests));
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            () = serving => {}
        }
    }

    fn answer(&self, request: &Packet) -> Option<Packet> {
        let attrs = with_mode(Some(libc::S_IFREG));
        if let Packet::Lstat(sftp::Lstat { id, .. }) = *request {
            let size = Some(self.file_bytes.get());
            let attrs = FileAttributes { size, ..attrs };
            return Some(Packet::Attrs(sftp::Attrs { id, attrs }));
        }
        if let Packet::OpenDir(sftp::OpenDir { id, .. }) = *request {
            self.listings.update(|count| count + 1);
            if self.fails_listings.get() {
                return Some(Packet::error(id, StatusCode::Failure));
            }
            self.listed_entries.set(0);
            let handle = "1".into();
            return Some(Packet::Handle(sftp::Handle { id, handle }));
        }
        let Packet::ReadDir(sftp::ReadDir { id, .. }) = *request else {
            return None;
        };
        let first = self.listed_entries.get();
        if first == FILES {
            return Some(Packet::error(id, StatusCode::Eof));
        }
        self.listed_entries.set(first + PART_ENTRIES);
        let entry = |number: usize| sftp::File {
            attrs: attrs.clone(),
            ..sftp::File::dummy(number.to_string())
        };
        let files = (first..first + PART_ENTRIES).map(entry).collect();
        Some(Packet::Name(sftp::Name { id, files }))
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_walk_lists_an_expired_directory_again() {
    let agent = MockAgent::default();
    let client = SftpClient::new();
    let system = FileSystem::new(client.clone());
    let examine = async |number: usize| {
        let name = number.to_string();
        system.look_up(INodeNo::ROOT, &name).await.unwrap();
    };
    let work = async {
        assert_eq!(system.list(INodeNo::ROOT, None).await.unwrap().len(), FILES);
        assert_eq!(agent.round_trips.take(), 3);

        for number in 0..10 {
            sleep(CACHE_DURATION).await;
            examine(number).await;
        }
        assert_eq!(agent.listings.get(), 1);

        sleep(CACHE_DURATION).await;
        agent.round_trips.set(0);
        for number in 0..FILES {
            examine(number).await;
        }
        assert_eq!(agent.listings.get(), 2);
        assert_eq!(agent.round_trips.get(), 3 + 3);
    };
    agent.serve_during(&client, work).await;
}

/// Runs `work` after a listing of the directory has expired. Three misses then make a new listing due.
async fn after_expiry(work: impl AsyncFnOnce(&MockAgent, &FileSystem)) {
    let agent = MockAgent::default();
    let client = SftpClient::new();
    let system = FileSystem::new(client.clone());
    let work = async {
        system.list(INodeNo::ROOT, None).await.unwrap();
        sleep(CACHE_DURATION).await;
        work(&agent, &system).await;
    };
    agent.serve_during(&client, work).await;
}

/// Examines `files` until the directory is listed again. Returns the number of lookups before the one that lists it.
async fn misses_until_listing(
    agent: &MockAgent,
    system: &FileSystem,
    files: &mut Range<usize>,
) -> usize {
    let listings = agent.listings.get();
    for (misses, number) in files.enumerate() {
        let name = number.to_string();
        system.look_up(INodeNo::ROOT, &name).await.unwrap();
        if agent.listings.get() > listings {
            return misses;
        }
    }
    panic!("the directory was not listed again");
}

#[tokio::test(start_paused = true)]
async fn the_threshold_doubles_until_a_listing_saves_time() {
    after_expiry(async |agent, system| {
        let mut files = 0..FILES;
        for expected in [3, 6, 12] {
            sleep(CACHE_DURATION).await;
            let misses = misses_until_listing(agent, system, &mut files).await;
            assert_eq!(misses, expected);
        }

        for number in files.by_ref().take(10) {
            let name = number.to_string();
            system.look_up(INodeNo::ROOT, &name).await.unwrap();
        }
        sleep(CACHE_DURATION).await;
        assert_eq!(misses_until_listing(agent, system, &mut files).await, 3);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_discarded_listing_doubles_the_threshold() {
    after_expiry(async |agent, system| {
        let changing = async {
            loop {
                sleep(ROUND_TRIP / 2).await;
                system.inodes.lock().record_change(INodeNo::ROOT);
            }
        };
        let walking = async {
            let mut files = 0..FILES;
            // The lookup that has listed the directory in vain is a miss too.
            for expected in [3, 6 - 1, 12 - 1] {
                let misses = misses_until_listing(agent, system, &mut files).await;
                assert_eq!(misses, expected);
            }
        };
        tokio::select! {
            biased;
            () = walking => {}
            () = changing => {}
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_listing_is_repeated_after_twice_the_misses() {
    after_expiry(async |agent, system| {
        agent.fails_listings.set(true);
        let mut files = 0..FILES;
        // The lookup whose listing has failed is a miss too.
        for expected in [3, 6 - 1, 12 - 1] {
            let misses = misses_until_listing(agent, system, &mut files).await;
            assert_eq!(misses, expected);
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_keeps_attributes_that_arrived_after_its_start() {
    after_expiry(async |agent, system| {
        agent.file_bytes.set(1);
        let directory = system.open_directory(INodeNo::ROOT).await.unwrap();
        let (listed, found) = tokio::join!(
            system.list(INodeNo::ROOT, directory),
            system.look_up(INodeNo::ROOT, "0"),
        );
        assert_eq!(listed.unwrap().len(), FILES);
        let (ino, _) = found.unwrap();
        assert_eq!(system.attributes(ino).await.unwrap().size, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_began_before_the_cache_expired_is_not_cached() {
    after_expiry(async |_, system| {
        let directory = system.open_directory(INodeNo::ROOT).await.unwrap();
        let expiring = async {
            sleep(ROUND_TRIP / 2).await;
            system.inodes.lock().expire_all();
        };
        let (listed, ()) = tokio::join!(system.list(INodeNo::ROOT, directory), expiring);
        assert_eq!(listed.unwrap().len(), FILES);
        assert!(system.inodes.lock().entries(INodeNo::ROOT).is_none());
    })
    .await;
}
