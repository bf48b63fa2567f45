import type { ListObjectVersionsCommand } from '@aws-sdk/client-s3'
import { expect, it } from 'vitest'
import type { BucketClient } from '../../../../src/drivers/bucket/client.ts'
import { groupVersionsByKey, listVersions } from '../../../../src/drivers/bucket/listing.ts'

const version = (Key: string, VersionId: string, second: number) => ({
  Key,
  VersionId,
  LastModified: new Date(second * 1000),
})

it('lists all versions of a key that spans two pages, newest first, including delete markers', async () => {
  const pages: Record<string, object> = {
    '/': {
      Versions: [version('a', 'a1', 1), version('b', 'b2', 2)],
      DeleteMarkers: [version('b', 'b3', 3)],
      IsTruncated: true,
      NextKeyMarker: 'b',
      NextVersionIdMarker: 'b2',
    },
    'b/b2': { Versions: [version('b', 'b1', 1), version('c', 'c1', 1)] },
  }
  const send = async (
    _action: string,
    _key: string,
    { input: { KeyMarker = '', VersionIdMarker = '' } }: ListObjectVersionsCommand,
  ) => pages[`${KeyMarker}/${VersionIdMarker}`]
  const bucket = {
    name: 'copies',
    keyPrefix: '',
    config: { prefix: '' },
    send,
    onProgress: () => {},
  } as unknown as BucketClient

  const found: [string, string[]][] = []
  for await (const { key, versions } of groupVersionsByKey(listVersions(bucket)))
    found.push([key, [...versions.keys()]])
  expect(found).toEqual([
    ['a', ['a1']],
    ['b', ['b3', 'b2', 'b1']],
    ['c', ['c1']],
  ])
})
