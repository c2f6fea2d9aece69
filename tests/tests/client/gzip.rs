//! Tests that gzip compression applies to every read and write path, including recipes.

use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Error, ErrorKind, OpCode, Outcome};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::cache::CuratorCache;
use zk_recipes::shared::SharedValue;

fn is_bad_gzip(error: &Error, path: &str) -> bool {
    matches!(error.kind(), ErrorKind::BadGzip(_)) && error.path() == Some(path)
}

#[tokio::test]
async fn data_is_compressed_on_write_and_decompressed_on_read() {
    let fixture = RecipeFixture::new("gzip").await;
    let (plain, proxy) = fixture.proxied(LONG_SESSION).await;
    let gzip = plain.with_gzip();
    let text = |letter: &str| letter.repeat(1000);
    let (a, b) = (format!("{}/a", fixture.path), format!("{}/b", fixture.path));
    let assert_compressed = async |path: &str, text: &str| {
        let stored = plain.get_data(path).await.unwrap().data;
        assert!(stored.len() < 100, "{}", stored.len());
        assert_eq!(gzip.get_data(path).await.unwrap().data, text);
    };

    // After a lost reply, an idempotent retry must compare the node's data with the compressed
    // bytes that it sent.
    proxy.disconnect_at_request(OpCode::CREATE2, 2, RequestFate::Delivered);
    let create = gzip.create(&a, text("a")).with_parents().idempotent();
    with_timeout(create.send()).await.unwrap();
    assert_compressed(&a, &text("a")).await;
    proxy.disconnect_at_request(OpCode::SET_DATA, 1, RequestFate::Delivered);
    let set = gzip.set_data(&a, text("b")).version(0).idempotent();
    assert_eq!(with_timeout(set.send()).await.unwrap().version, 1);
    assert_compressed(&a, &text("b")).await;
    gzip.create(&a, text("c")).or_set_data().await.unwrap();
    assert_compressed(&a, &text("c")).await;
    let mut multi = gzip.multi();
    multi.create(&b, text("d"));
    multi.set_data(&a, text("e"));
    multi.commit().await.unwrap();
    assert_compressed(&b, &text("d")).await;
    let mut reads = gzip.multi_read();
    let handle = reads.get_data(&a);
    let reads = reads.commit().await.unwrap();
    assert_eq!(reads.get(handle).unwrap().data, text("e"));
    let (node, _changed) = gzip.get_data(&b).watch().await.unwrap();
    assert_eq!(node.data, text("d"));

    // Uncompressed data is returned as is. Corrupt data with a gzip header is an error.
    plain.set_data(&a, "plain").await.unwrap();
    assert_eq!(gzip.get_data(&a).await.unwrap().data, "plain");
    plain.set_data(&a, [0x1f, 0x8b, 8, 0]).await.unwrap();
    let error = gzip.get_data(&a).await.unwrap_err();
    assert!(is_bad_gzip(&error, &a), "{error}");
    assert_eq!(error.outcome(), Outcome::Done);
    let mut reads = gzip.multi_read();
    let (bad, good) = (reads.get_data(&a), reads.get_data(&b));
    let reads = reads.commit().await.unwrap();
    assert!(is_bad_gzip(&reads.get(bad).unwrap_err(), &a));
    assert_eq!(reads.get(good).unwrap().data, text("d"));
}

#[tokio::test]
async fn recipes_inherit_compression_setting_from_client() {
    let fixture = RecipeFixture::new("gzip-recipes").await;
    let plain = fixture.client().await;
    let gzip = plain.with_gzip();
    let path = |name: &str| format!("{}/{name}", fixture.path);
    let text = "text".repeat(1000);
    let value = SharedValue::new(&gzip, path("value"), &text).unwrap();
    assert_eq!(value.get().await.unwrap().data, text);
    let number = DistributedAtomicLong::new(&gzip, path("number")).unwrap();
    assert_eq!(with_timeout(number.add(3)).await.unwrap(), 3);
    assert_eq!(with_timeout(number.add(4)).await.unwrap(), 7);
    assert!(plain.get_data(path("value")).await.unwrap().data.len() < 100);

    plain.create(path("bad"), [0x1f, 0x8b, 0]).await.unwrap();
    let mut errors = plain.background_errors();
    let cache = CuratorCache::start(&gzip, &fixture.path).unwrap();
    with_timeout(cache.sync()).await.unwrap();
    assert_eq!(cache.get(path("value")).unwrap().data(), text.as_bytes());
    assert_eq!(
        cache.get(path("number")).unwrap().data(),
        7_i64.to_be_bytes()
    );
    assert!(cache.get(path("bad")).is_none());
    let message = with_timeout(errors.next()).await.unwrap().to_string();
    assert!(
        message.contains("omitting it from the cache") && message.contains("bad"),
        "{message}"
    );
    plain.set_data(path("bad"), "good").await.unwrap();
    with_timeout(cache.sync()).await.unwrap();
    assert_eq!(cache.get(path("bad")).unwrap().data(), b"good");
}

/// Guards against gzip bombs, where a few hundred bytes can expand to gigabytes.
#[tokio::test]
async fn decompressed_size_is_limited_by_max_reply_bytes() {
    let fixture = RecipeFixture::new("gzip-bomb").await;
    let client = fixture.server.builder(LONG_SESSION);
    // The effective reply limit is at least the request limit plus 1 KiB.
    let client = client.max_request_bytes(10_000 - 1024);
    let limited = client.max_reply_bytes(0).connect().await.unwrap();
    let writer = fixture.client().await.with_gzip();
    writer.create(&fixture.path, vec![0; 10_001]).await.unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let read = limited.with_gzip().get_data(&fixture.path).await;
    let error = read.unwrap_err();
    assert!(is_bad_gzip(&error, &fixture.path), "{error}");
    assert!(error.to_string().contains("max_reply_bytes"), "{error}");
    writer
        .set_data(&fixture.path, vec![0; 10_000])
        .await
        .unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let node = limited.with_gzip().get_data(&fixture.path).await.unwrap();
    assert_eq!(node.data.len(), 10_000);
}
