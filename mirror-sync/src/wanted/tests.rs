//! The cluster under test is region 9, and its sources are the regions 0 and 1.

use super::*;

const HERE: u32 = 9;

fn url(region: u32) -> String {
    format!("helio://region{region}:7870")
}

fn volume(name: &str, id: u32) -> v1::Volume {
    v1::Volume {
        id,
        name: name.to_owned(),
        storage: Some(v1::StorageConfig {
            uuid: format!("{name}{id}"),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn mirror(name: &str, id: u32, region: u32) -> v1::Volume {
    v1::Volume {
        mirror: Some(v1::MirrorOf {
            source: url(region),
            source_cluster: region,
            volume: name.to_owned(),
            ..Default::default()
        }),
        ..volume(name, id)
    }
}

fn listed(volumes: &[v1::Volume]) -> Listing {
    Listing::Listed(volumes.iter().cloned().map(Offer::of).collect())
}

/// The followers as `NAME@SOURCE`, and the problems.
fn decide(here: &[v1::Volume], listings: &[Listing]) -> (String, Vec<String>) {
    let configs = [0, 1].map(|region| MirrorConfig {
        url: url(region),
        ..Default::default()
    });
    let volumes = here.iter().map(|it| (it.clone(), Default::default()));
    let facts = Facts {
        cluster: HERE,
        members: vec![format!("region{HERE}:7870")],
        volumes: volumes.collect(),
        sources: configs.iter().zip(listings).collect(),
        has_several_sources: listings.len() > 1,
    };
    let wanted = facts.decide();
    let followers = wanted.followers.into_iter();
    let followers = followers.map(|(name, it)| format!("{name}@{}", it.unwrap().source));
    let followers = followers.collect::<Vec<_>>().join(" ");
    (followers, wanted.problems.into_values().collect())
}

#[test]
fn a_volume_is_mirrored_from_its_writer_even_if_another_source_responds_first() {
    let first = listed(&[volume("a", 1), mirror("b", 2, 1)]);
    let (followers, problems) = decide(&[], &[first.clone(), Listing::Failed("down".into())]);
    assert_eq!(followers, "a@0");
    assert!(problems[0].contains(&url(1)), "{problems:?}");
    let second = listed(&[mirror("a", 1, 0), volume("b", 2)]);
    assert_eq!(decide(&[], &[first, second]), ("a@0 b@1".into(), vec![]));
}

#[test]
fn a_single_source_passes_on_all_mirrors_but_those_of_our_own_volumes() {
    let mut renamed = mirror("own", 1, 5);
    renamed.name = "renamed".into();
    let mut before_rebuild = mirror("lost", 2, HERE);
    before_rebuild.mirror.as_mut().unwrap().source_cluster = 77;
    let destroyed = mirror("destroyed", 3, HERE);
    let source = listed(&[renamed, before_rebuild, destroyed, mirror("far", 4, 5)]);
    let decided = decide(&[volume("own", 1)], &[source]);
    assert_eq!(decided, ("far@0".into(), vec![]));
}

#[test]
fn a_mirror_stays_with_its_source_whatever_another_one_offers() {
    for (offered, conflicts) in [(volume("a", 1), 0), (volume("a", 2), 1)] {
        for (home, expected) in [
            (Listing::Pending, ""),
            (Listing::Failed("down".into()), "a@1"),
            (listed(&[mirror("a", 1, 0)]), "a@1"),
        ] {
            let other = listed(std::slice::from_ref(&offered));
            let (followers, problems) = decide(&[mirror("a", 1, 1)], &[other, home]);
            assert_eq!((followers.as_str(), problems.len()), (expected, conflicts));
        }
    }
}

#[test]
fn equal_names_and_ids_are_reported() {
    let first = listed(&[volume("a", 1), volume("own", 2)]);
    let second = listed(&[volume("a", 3), volume("b", 1)]);
    let (followers, problems) = decide(&[volume("own", 4)], &[first, second]);
    assert_eq!((followers.as_str(), problems.len()), ("a@0", 3));
    for (problem, advice) in problems.iter().zip(["/a=NAME", "sync", "/own=NAME"]) {
        assert!(problem.contains(advice), "{problem}");
    }
}
