/** Lists the objects of a repository in key order, whatever order its S3 server uses. */
import { ListObjectsV2Command, type ListObjectsV2CommandInput } from '@aws-sdk/client-s3'
import { noteProgress } from '../../../util/concurrency/watchdog.ts'
import { compareKeys, findFirstPage, type ObjectInfo, type ObjectPage, type Store } from '../store.ts'
import { type S3Context, toStorageClassField } from './client.ts'
import { canListAfterAnyKey, hasMoreObjects, incompleteListingError, readObjectPages } from './pages.ts'

/** Creates the listing methods of a store. */
export function createS3Listing(context: S3Context): Required<Pick<Store, 'list' | 'listPage'>> {
  const { client, bucket, name, fullKey, toError } = context
  /** False once the server has shown that it does not list in key order. Undefined until it is tested. */
  let hasKeyOrder: boolean | undefined

  const createRequest = (prefix: string) => (fields: Partial<ListObjectsV2CommandInput>) =>
    client.send(new ListObjectsV2Command({ Bucket: bucket, Prefix: fullKey(prefix), ...fields })).catch((error) => {
      throw toError(error, 'list', prefix)
    })

  async function* readPages(prefix: string, startAfter?: string): AsyncGenerator<ObjectPage> {
    const listing = { request: createRequest(prefix), createError: incompleteListingError(name, prefix) }
    let previousKey = startAfter ?? ''
    for await (const page of readObjectPages(listing, startAfter && fullKey(startAfter))) {
      const objects = (page.Contents ?? []).map(({ Key = '', Size = 0, LastModified = new Date(0), StorageClass }) => ({
        key: Key.slice(fullKey('').length),
        size: Size,
        modified: LastModified,
        ...toStorageClassField(StorageClass),
      }))
      for (const { key } of objects) {
        if (key <= previousKey && key !== '') hasKeyOrder = false
        previousKey = key
      }
      noteProgress()
      yield { objects, isLast: !hasMoreObjects(page) }
    }
  }

  /** Reads all pages before it returns, because even the last page can have the first key. */
  async function listSorted(prefix: string): Promise<ObjectInfo[]> {
    const byKey = new Map<string, ObjectInfo>()
    for await (const { objects } of readPages(prefix)) for (const object of objects) byKey.set(object.key, object)
    return [...byKey.values()].sort((a, b) => compareKeys(a.key, b.key))
  }

  /** Returns the server's own page, or undefined if keys that belong into it may be on another page. */
  async function readOrderedPage(prefix: string, startAfter?: string): Promise<ObjectPage | undefined> {
    const page = await findFirstPage(readPages(prefix, startAfter))

    // A part of a listing can be in order by chance. A passed test is inconclusive if the prefix has no objects.
    if (hasKeyOrder === undefined && (startAfter || !page.isLast)) {
      if (!(await canListAfterAnyKey(fullKey(prefix), createRequest(prefix)))) hasKeyOrder = false
      else if (page.objects.length > 0) hasKeyOrder ??= true
    }
    return hasKeyOrder === false ? undefined : page
  }

  return {
    async *list(prefix) {
      yield* await listSorted(prefix)
    },

    async listPage(prefix, startAfter) {
      const page = hasKeyOrder === false ? undefined : await readOrderedPage(prefix, startAfter)
      return page ?? { objects: (await listSorted(prefix)).filter(({ key }) => key > (startAfter ?? '')), isLast: true }
    },
  }
}
