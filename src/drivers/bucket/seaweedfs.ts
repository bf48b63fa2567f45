import type { Readable } from 'node:stream'
import { GetObjectCommand } from '@aws-sdk/client-s3'
import type { DriverContext } from '../driver.ts'
import type { Bucket } from './client.ts'
import { compareKeys } from './entries.ts'
import { type Listed, type Page, pagesOf, plainTag } from './pages.ts'
import { orGone } from './read-object.ts'

/** SeaweedFS may have more keys after a page of this size, even if it marks the page as the last one. */
const FULL = 1000

/**
 * Lists a SeaweedFS bucket in byte order.
 *
 * SeaweedFS stores keys as files in directories and lists them in directory order: `q/a` before `q-x`. It may also omit a key that is a
 * prefix of other keys, such as `q`. So each directory is listed separately, sorted here, and probed for omitted keys. Memory use depends
 * on the size of each directory, not of the whole subtree.
 *
 * @param first - The first page of the listing, if the caller has already fetched it.
 */
export async function* byFolder(bucket: Bucket, prefix: string, context: DriverContext, first?: Page): AsyncGenerator<Listed[]> {
  const page: Page | undefined = first ?? (await pagesOf(bucket, { prefix }, context).next()).value
  if (!page) return
  if (page.isLast && page.objects.length < FULL) {
    const names = page.objects.flatMap(({ key }) => beginningsOf(key, prefix, /\//g))
    return yield inOrder(await withForgotten(bucket, page.objects, names, context))
  }
  const { objects, folders } = await folderOf(bucket, prefix, context)
  const known = new Map(objects.map((one) => [one.key, one]))
  let ready: Listed[] = []
  for (const { key } of inOrder([...objects, ...folders.map((folder) => ({ key: folder }))])) {
    const object = known.get(key)
    if (object) ready.push(object)
    else {
      yield ready
      ready = []
      yield* byFolder(bucket, key, context)
    }
  }
  yield ready
}

async function folderOf(bucket: Bucket, prefix: string, context: DriverContext): Promise<{ objects: Listed[]; folders: string[] }> {
  const objects = new Map<string, Listed>()
  const folders = new Set<string>()
  const names: string[] = []
  for await (const page of pagesOf(bucket, { prefix, delimiter: '/' }, context)) {
    for (const one of page.objects) objects.set(one.key, one)
    for (const one of page.folders) folders.add(one)
    // At a page boundary, also probe the prefixes of the last key that end before a character from space to slash. Such a key can sort
    // before the name under which SeaweedFS stores the versions of that prefix.
    const last = inOrder([...page.objects, ...page.folders.map((key) => ({ key }))]).at(-1)
    if (!page.isLast && last) names.push(...beginningsOf(last.key, prefix, /[ -/]/g))
  }
  names.push(...[...folders].map((folder) => folder.slice(0, -1)))
  return { objects: await withForgotten(bucket, [...objects.values()], names, context), folders: [...folders] }
}

/** Returns the prefixes of `key` that end before each match of `separator`. For `a/b.c` and a slash, the result is `['a']`. */
function beginningsOf(key: string, prefix: string, at: RegExp): string[] {
  const ends = [...key.slice(prefix.length).matchAll(at)].map(({ index }) => prefix.length + index)
  return ends.filter((end) => end > prefix.length).map((end) => key.slice(0, end))
}

const AT_ONCE = 8

/** Returns `objects`, plus the keys in `names` that exist but were not listed. */
async function withForgotten(
  bucket: Bucket,
  objects: readonly Listed[],
  names: readonly string[],
  context: DriverContext,
): Promise<Listed[]> {
  const known = new Set(objects.map(({ key }) => key))
  const asked = [...new Set(names)].filter((name) => !known.has(name))
  const forgotten: Listed[] = []
  for (let next = 0; next < asked.length; next += AT_ONCE) {
    const found = await Promise.all(asked.slice(next, next + AT_ONCE).map((key) => lookAt(bucket, key, context)))
    forgotten.push(...found.filter((one) => one !== undefined))
  }
  bucket.forgotten.count += forgotten.length
  bucket.forgotten.first ??= forgotten[0]?.key
  return [...objects, ...forgotten]
}

/** Uses GET, because some SeaweedFS versions answer HEAD with "not found" for these keys. A response without an ETag is a directory. */
async function lookAt({ call, client, name }: Bucket, key: string, { signal }: DriverContext): Promise<Listed | undefined> {
  const found = await orGone(
    call('look at', key, signal, () => client.send(new GetObjectCommand({ Bucket: name, Key: key }), { abortSignal: signal })),
  )
  ;(found?.Body as Readable | undefined)?.destroy()
  if (!found?.ETag || found.ETag === '""') return undefined
  const { ContentLength: size = 0, ETag, LastModified } = found
  return { key, size, etag: plainTag(ETag), modified: LastModified?.toISOString() ?? '' }
}

const inOrder = <T extends { key: string }>(keyed: readonly T[]): T[] => [...keyed].sort((one, other) => compareKeys(one.key, other.key))

/** Returns a warning if the store omitted objects from its listing. */
export const forgottenWarning = ({ title, forgotten: { count, first } }: Bucket): string[] =>
  count === 0
    ? []
    : [
        `${title} left ${count} objects out of its listing, like ${JSON.stringify(first)}: they were found by asking for them, and are in the backup`,
      ]
