import { ListObjectsV2Command } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { Bucket } from './client.ts'

export interface Listed {
  key: string
  size: number
  etag: string
  modified: string
}

export interface Page {
  objects: Listed[]
  /** Common prefixes up to the next slash. Empty unless the request has a delimiter. */
  folders: string[]
  isLast: boolean
}

/** Yields the pages of a `ListObjectsV2` listing in the order that the store returns them. */
export async function* pagesOf(
  { call, client, name }: Bucket,
  { prefix, delimiter }: { prefix: string; delimiter?: '/' },
  { signal }: DriverContext,
): AsyncGenerator<Page> {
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
        ...{ key: keyOf(page, Key), size: Size, etag: plainTag(ETag) },
        modified: LastModified?.toISOString() ?? '',
      })),
      folders: (page.CommonPrefixes ?? []).map(({ Prefix = '' }) => keyOf(page, Prefix)),
      isLast: token === undefined,
    }
  } while (token !== undefined)
}

/** Decodes a key if the response is URL-encoded. */
export const keyOf = ({ EncodingType }: { EncodingType?: string | undefined }, key: string): string =>
  EncodingType === 'url' ? decodeURIComponent(key.replaceAll('+', ' ')) : key

export const plainTag = (etag: string): string => etag.replaceAll('"', '')
