import { ListObjectsV2Command } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { BucketClient } from './client.ts'

export interface ListedBucketObject {
  key: string
  size: number
  etag: string
  modified: string
}

export interface ListingPage {
  objects: ListedBucketObject[]
  /** Common prefixes up to the next slash. Empty unless the request has a delimiter. */
  folders: string[]
  isLast: boolean
}

/** Yields the pages of a `ListObjectsV2` listing in the order that the store returns them. */
export async function* listPages(
  { call, client, name }: BucketClient,
  { prefix, delimiter }: { prefix: string; delimiter?: '/' },
  { signal }: DriverContext,
): AsyncGenerator<ListingPage> {
  let token: string | undefined
  do {
    const page = await call('list', prefix || 'all keys', signal, () =>
      client.send(
        new ListObjectsV2Command({
          Bucket: name,
          Prefix: prefix,
          // Keys may contain characters that XML cannot represent.
          EncodingType: 'url',
          ...(delimiter && { Delimiter: delimiter }),
          ...(token !== undefined && { ContinuationToken: token }),
        }),
        { abortSignal: signal },
      ),
    )
    token = page.IsTruncated ? page.NextContinuationToken : undefined
    yield {
      objects: (page.Contents ?? []).map(({ Key = '', Size = 0, ETag = '', LastModified }) => ({
        ...{ key: decodeKey(page, Key), size: Size, etag: unquoteEtag(ETag) },
        modified: LastModified?.toISOString() ?? '',
      })),
      folders: (page.CommonPrefixes ?? []).map(({ Prefix = '' }) => decodeKey(page, Prefix)),
      isLast: token === undefined,
    }
  } while (token !== undefined)
}

/** Decodes a key if the response is URL-encoded. */
export const decodeKey = ({ EncodingType }: { EncodingType?: string | undefined }, key: string): string =>
  EncodingType === 'url' ? decodeURIComponent(key.replaceAll('+', ' ')) : key

export const unquoteEtag = (etag: string): string => etag.replaceAll('"', '')
