//! Buckets.

use s3s::S3Response;
use s3s::dto::*;

use super::errors::{refusal, refusal_for, unsupported};
use super::xml::hide_controls;
use super::{Answer, Answers, headers};

/// There is one, whatever keys are used: permissions are those of the gateway.
pub(super) fn owner() -> Owner {
    Owner {
        display_name: Some("heliofs".to_owned()),
        id: Some("heliofs".to_owned()),
    }
}

/// What everything has that has no ACL.
pub(super) fn grants() -> Vec<Grant> {
    vec![Grant {
        grantee: Some(Grantee {
            display_name: owner().display_name,
            email_address: None,
            id: owner().id,
            type_: Type::from_static(Type::CANONICAL_USER),
            uri: None,
        }),
        permission: Some(Permission::from_static(Permission::FULL_CONTROL)),
    }]
}

impl Answers {
    pub(super) async fn look_at_bucket(&self, bucket: &str) -> s3s::S3Result<()> {
        let found = self.objects.bucket(bucket).await.map(drop);
        found.map_err(|error| refusal_for(error, bucket, ""))
    }

    pub(super) async fn buckets(&self, ask: ListBucketsInput) -> Answer<ListBucketsOutput> {
        let found = self.objects.buckets().await.map_err(refusal)?;
        let prefix = ask.prefix.clone().unwrap_or_default();
        let after = ask.continuation_token.unwrap_or_default();
        let mut buckets = found;
        buckets.retain(|bucket| bucket.name.starts_with(&prefix) && bucket.name > after);
        let max = ask.max_buckets.and_then(|max| usize::try_from(max).ok());
        let max = max.unwrap_or(usize::MAX);
        let more = buckets.len() > max;
        buckets.truncate(max);
        let next = buckets
            .last()
            .map(|last| last.name.clone())
            .filter(|_| more);
        let bucket = |bucket: crate::objects::Bucket| Bucket {
            creation_date: Some(headers::time(bucket.created)),
            name: Some(hide_controls(bucket.name)),
            ..Bucket::default()
        };
        Ok(S3Response::new(ListBucketsOutput {
            buckets: Some(buckets.into_iter().map(bucket).collect()),
            continuation_token: next.map(hide_controls),
            owner: Some(owner()),
            prefix: ask.prefix.map(hide_controls),
        }))
    }

    pub(super) async fn make_bucket(&self, ask: CreateBucketInput) -> Answer<CreateBucketOutput> {
        if ask.object_lock_enabled_for_bucket == Some(true) {
            return Err(unsupported("object locks"));
        }
        let grants = [
            &ask.grant_full_control,
            &ask.grant_read,
            &ask.grant_read_acp,
            &ask.grant_write,
            &ask.grant_write_acp,
        ];
        if grants.iter().any(|grant| grant.is_some())
            || ask
                .acl
                .is_some_and(|acl| acl.as_str() != BucketCannedACL::PRIVATE)
        {
            return Err(unsupported("ACLs"));
        }
        self.objects
            .make_bucket(&ask.bucket)
            .await
            .map_err(refusal)?;
        Ok(S3Response::new(CreateBucketOutput {
            location: Some(format!("/{}", ask.bucket)),
            bucket_arn: None,
        }))
    }
}
