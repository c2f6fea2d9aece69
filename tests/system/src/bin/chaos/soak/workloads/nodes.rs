//! Cache, watcher and membership workloads, which check that observers follow every change.

use zk_client::{Client, ErrorCode, EventKind};
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::nodes::{Group, GroupMember, PersistentNode};

use super::{Checked, Scope, check, item, parse_round};

/// Creates a child named after `round`, and deletes the children of earlier rounds.
async fn replace_child(scope: &Scope<'_>, round: u64) -> Checked<String> {
    let (client, name) = (scope.direct, round.to_string());
    let path = scope.child(&name);
    ignore(
        ErrorCode::NODE_EXISTS,
        client.create(&path, name.clone()).with_parents().await,
    )?;
    for old in client
        .get_children(&scope.path)
        .await?
        .names
        .iter()
        .filter(|old| **old != name)
    {
        ignore(ErrorCode::NO_NODE, client.delete(scope.child(old)).await)?;
    }
    Ok(path)
}

/// Ignores the error that shows that an earlier attempt took effect.
fn ignore<T>(code: ErrorCode, result: Result<T, zk_client::Error>) -> Checked {
    match result {
        Err(error) if error.code() != Some(code) => Err(error.into()),
        _ => Ok(()),
    }
}

pub(super) async fn cache(scope: &Scope<'_>) -> Checked {
    let cache = CuratorCache::start(scope.expiring, &scope.path)?;
    // A subscriber that never reads must not make the cache grow.
    let _idle = cache.changes();
    scope
        .repeat(async |round| {
            replace_child(scope, round).await?;
            cache.sync().await?;
            let children = cache.children(&scope.path);
            let rounds = children.iter().map(|child| parse_round(child.data()));
            let rounds = rounds.collect::<Checked<Vec<_>>>()?;
            check!(
                rounds == [round],
                "the cache has {rounds:?} after a sync in round {round}"
            );
            Ok(())
        })
        .await
}

pub(super) async fn watcher(scope: &Scope<'_>) -> Checked {
    let builder = PersistentWatcher::builder(scope.expiring, &scope.path);
    let mut events = builder.recursive().start().await?;
    scope
        .repeat(async |round| {
            let path = replace_child(scope, round).await?;
            loop {
                let event = item(events.next().await)?;
                if event.kind == EventKind::Gap {
                    return Ok(());
                }
                check!(
                    event.path.as_str().starts_with(&scope.path),
                    "received {event:?} for another path"
                );
                if event.path.as_str() == path {
                    return Ok(());
                }
            }
        })
        .await
}

/// Returns the latest committed data of a node, or `None` if it does not exist.
async fn read_latest(client: &Client, path: &str) -> Checked<Option<u64>> {
    client.sync(path).await?;
    match client.get_data(path).await {
        Ok(node) => parse_round(&node.data).map(Some),
        Err(error) => ignore::<()>(ErrorCode::NO_NODE, Err(error)).map(|()| None),
    }
}

pub(super) async fn persistent_node(scope: &Scope<'_>) -> Checked {
    let node = PersistentNode::start(scope.expiring, &scope.path, "0")?;
    scope
        .repeat(async |round| {
            node.set_data(round.to_string()).await?;
            // The node is missing between a session expiry and its recreation.
            loop {
                node.wait_created().await?;
                if let Some(stored) = read_latest(scope.direct, &scope.path).await? {
                    check!(
                        stored == round,
                        "the node has {stored} after it was set to {round}"
                    );
                    return Ok(());
                }
                tokio::time::sleep(scope.interval).await;
            }
        })
        .await
}

pub(super) async fn group(scope: &Scope<'_>) -> Checked {
    let _resident = GroupMember::join(scope.expiring, &scope.path, "0", "0")?;
    let mut changes = Group::new(scope.direct, &scope.path)?.changes();
    scope
        .repeat(async |round| {
            let id = round.to_string();
            let visitor = GroupMember::join(scope.expiring, &scope.path, &id, id.clone())?;
            // The resident must be back after an expiry, and earlier visitors must be gone.
            loop {
                let members = item(changes.next().await)?.members;
                check!(
                    members.iter().all(|member| member.data == member.id),
                    "a member has the wrong data: {members:?}"
                );
                if members
                    .iter()
                    .map(|member| member.id.as_str())
                    .eq(["0", &id])
                {
                    return Ok(visitor.leave().await?);
                }
            }
        })
        .await
}

pub(super) async fn discovery(scope: &Scope<'_>) -> Checked {
    let [registry, directory] = scope.pair(|client, path| ServiceDiscovery::new(client, path))?;
    let instance = |id: &str| ServiceInstance::builder("web").id(id).port(8080).build();
    let _resident = directory.register(instance("0"))?;
    let cache = directory.cache("web")?;
    let mut changes = cache.changes();
    scope
        .repeat(async |round| {
            let id = round.to_string();
            let visitor = registry.register(instance(&id))?;
            // The resident must be back after an expiry, and earlier visitors must be gone.
            while !cache
                .instances()
                .iter()
                .map(|instance| instance.id.as_str())
                .eq(["0", &id])
            {
                item(changes.next().await)?;
            }
            let invalid = cache.invalid_instances();
            check!(
                invalid.is_empty(),
                "the cache has invalid instances: {invalid:?}"
            );
            Ok(visitor.unregister().await?)
        })
        .await
}
