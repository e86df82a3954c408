//! Updates about the own proxy.

use super::*;

#[test]
fn suspicions_of_any_incarnation_are_refuted() {
    let mut membership = membership();
    for (suspected, refuted) in [(0, 1), (0, 1), (1, 2), (65_000, 65_001), (65_534, 65_535)] {
        let own = update(membership.own().clone(), suspected, MemberState::Suspect);
        receive_updates(&mut membership, vec![own]);
        let (sent, _) = drain(&mut membership, 100);
        assert!(!sent.is_empty());
        let last = sent.last().unwrap();
        assert_eq!(last.message.incarnation, refuted, "suspected {suspected}");
        assert_eq!(membership.own().revision, 0);
    }
    // There is no higher incarnation, so the revision rises.
    let own = update(membership.own().clone(), u16::MAX, MemberState::Suspect);
    receive_updates(&mut membership, vec![own]);
    let (sent, events) = drain(&mut membership, 100);
    assert_eq!(events, [Event::Renewed]);
    assert_eq!(membership.own().revision, 1);
    assert_eq!(sent.last().unwrap().message.incarnation, 0);
}

#[test]
fn a_proxy_reported_dead_raises_its_revision_once() {
    let mut membership = membership();
    let down = update(membership.own().clone(), 0, MemberState::Down);
    receive_updates(&mut membership, vec![down.clone()]);
    assert_eq!(membership.own().revision, 1);
    let (_, events) = drain(&mut membership, 100);
    assert_eq!(events, [Event::Renewed]);
    // The same report is now stale: its sender receives the current revision.
    receive_updates(&mut membership, vec![down]);
    let (sent, events) = drain(&mut membership, 100);
    assert_eq!(events, []);
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].message.from.revision, 1);

    membership.taken_for_dead(at(100), OWN_EPOCH, 0);
    membership.taken_for_dead(at(100), OWN_EPOCH - 1, 9);
    membership.taken_for_dead(at(100), OWN_EPOCH, u32::MAX);
    assert_eq!(membership.own().revision, 1);
    membership.taken_for_dead(at(100), OWN_EPOCH, 7);
    assert_eq!(membership.own().revision, 8);
    let (_, events) = drain(&mut membership, 100);
    assert_eq!(events, [Event::Renewed]);
}

#[test]
fn a_later_start_of_the_own_name_silences_this_one() {
    let later = || profile("own", OWN_EPOCH + 1, 0);
    let gossip = |membership: &mut Membership| {
        receive_updates(membership, vec![update(later(), 0, MemberState::Alive)]);
    };
    let notice = |membership: &mut Membership| membership.taken_for_dead(at(100), OWN_EPOCH + 1, 0);
    let hello = |membership: &mut Membership| {
        assert_eq!(
            membership.connected(at(100), later()),
            PeerAdmission::SameName
        );
    };
    let addressee = |membership: &mut Membership| {
        let mut gossip = super::gossip(profile("a", 1, 0), GossipKind::Ping, Vec::new());
        gossip.message.to = later().id();
        receive(membership, &gossip).unwrap();
    };
    let ways: [&dyn Fn(&mut Membership); 4] = [&gossip, &notice, &hello, &addressee];
    for way in ways {
        let mut membership = membership();
        way(&mut membership);
        way(&mut membership);
        let (sent, events) = drain(&mut membership, 100);
        let epoch = OWN_EPOCH + 1;
        assert_eq!(events, [Event::Superseded { epoch }]);
        assert_eq!(sent, []);
        assert_eq!(membership.next_wake(), None);
        membership.closed(at(200), &name("a"));
        membership
            .update_own(at(200), |own| own.draining = true)
            .unwrap();
        membership.leave(at(200));
        membership.set_head(
            at(200),
            RoutesHead {
                epoch,
                sequence: 1,
                count: 1,
            },
        );
        assert_eq!(drain(&mut membership, 100_000), (vec![], vec![]));
    }
}

#[test]
fn a_proxy_resumes_with_a_higher_epoch() {
    let later = OWN_EPOCH + 1;
    for is_silent in [false, true] {
        let mut membership = membership();
        if is_silent {
            membership.taken_for_dead(at(100), later, 0);
        }
        drain(&mut membership, 100);
        membership.resume(at(200), OWN_EPOCH);
        assert_eq!(membership.own().epoch, OWN_EPOCH);
        assert_eq!(membership.superseded_by(), is_silent.then_some(later));
        membership.resume(at(200), later + 1);
        let own = membership.own().clone();
        assert_eq!((own.epoch, own.revision), (later + 1, 0));
        assert_eq!(membership.superseded_by(), None);
        let (sent, events) = drain(&mut membership, 200);
        assert_eq!(events, []);
        assert!(!sent.is_empty());
        assert!(sent.iter().all(|gossip| gossip.message.from == own));
        // It probes again.
        assert!(membership.next_wake().is_some());
    }
    let mut membership = membership();
    membership.leave(at(1));
    let own = membership.own().clone();
    membership.resume(at(2), later);
    assert_eq!(*membership.own(), own);
}

#[test]
fn an_earlier_start_of_the_own_name_changes_nothing() {
    let mut membership = membership();
    let before = membership.own().clone();
    for state in [MemberState::Alive, MemberState::Suspect, MemberState::Down] {
        let left = update(profile("own", OWN_EPOCH - 1, 4), 0, state);
        receive_updates(&mut membership, vec![left]);
        let (sent, events) = drain(&mut membership, 100);
        // The sender is corrected.
        assert_eq!((sent.len(), events), (1, Vec::new()));
    }
    let admission = membership.connected(at(100), profile("own", OWN_EPOCH - 1, 4));
    assert_eq!(admission, PeerAdmission::SameName);
    assert_eq!(*membership.own(), before);
    assert_eq!(membership.members().count(), 2);
}

#[test]
fn a_packet_for_an_earlier_revision_is_answered() {
    let mut membership = membership();
    membership
        .update_own(at(1), |own| own.draining = true)
        .unwrap();
    drain(&mut membership, 1);
    let ping = gossip(profile("a", 1, 0), GossipKind::Ping, Vec::new());
    receive(&mut membership, &ping).unwrap();
    let (sent, _) = drain(&mut membership, 100);
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].message.kind, GossipKind::Ack);
    assert_eq!(sent[0].message.from.revision, 1);
    // A report that the earlier revision is dead is ignored.
    let undead = gossip(profile("a", 1, 0), GossipKind::TurnUndead, Vec::new());
    receive(&mut membership, &undead).unwrap();
    assert_eq!(membership.own().revision, 1);
}

#[test]
fn after_leaving_nothing_is_received_or_sent() {
    let mut membership = membership();
    membership.leave(at(1));
    let (sent, events) = drain(&mut membership, 1);
    assert_eq!(events, []);
    let own = membership.own().clone();
    assert!(own.draining);
    let goodbye = update(own.clone(), 0, MemberState::Down);
    assert!(sent.iter().any(|gossip| gossip.updates.contains(&goodbye)));
    // It left on purpose, so it does not raise its revision.
    let mut undead = gossip(profile("a", 1, 0), GossipKind::TurnUndead, vec![goodbye]);
    undead.message.to = own.id();
    receive(&mut membership, &undead).unwrap();
    membership.taken_for_dead(at(2), own.epoch, own.revision);
    assert_eq!(*membership.own(), own);
    assert_eq!(drain(&mut membership, 100_000), (vec![], vec![]));
    assert_eq!(membership.next_wake(), None);
}
