/** Reads all pages of the listings of S3, for repositories and for buckets that are backed up. */
import type { ListObjectsV2CommandOutput, ListObjectVersionsCommandOutput } from '@aws-sdk/client-s3'
import { errors, type HoldfastError } from '../../../core/errors.ts'
import { type PagedListing, readAllPages } from '../../../util/network/pages.ts'

type ObjectPosition = { ContinuationToken?: string; StartAfter?: string }
type VersionPosition = { KeyMarker?: string; VersionIdMarker?: string }
type S3Listing<Page, Position extends object> = Pick<PagedListing<Page, Position>, 'request' | 'createError'>

/** Decodes an object key from a listing if the listing is URL-encoded. */
export const decodeListedKey = ({ EncodingType }: { EncodingType?: string }, key = ''): string =>
  EncodingType === 'url' ? decodeURIComponent(key.replaceAll('+', ' ')) : key

/** Returns true if more objects follow a page. A token counts too, unless the page says that it is the last. */
export const hasMoreObjects = ({ IsTruncated, NextContinuationToken }: ListObjectsV2CommandOutput): boolean =>
  IsTruncated ?? Boolean(NextContinuationToken)

/**
 * The SDK parses an empty body or a proxy's HTML page with status 200 as a page without fields, which would look like
 * the last page.
 */
function requireListing<Page extends object>(page: Page, createError: (reason: string) => Error): Page {
  if (Object.entries(page).some(([field, value]) => field !== '$metadata' && value !== undefined)) return page
  throw createError('its server sent a response that is not a listing')
}

/**
 * Yields the pages of `ListObjectsV2`. If a truncated page has no continuation token, continues after its last key.
 *
 * @param StartAfter - The key after which the listing begins.
 * @throws The error of `createError` if a response is not a listing, or if the listing cannot be continued.
 * @see https://github.com/pgbackrest/pgbackrest/issues/1880
 */
export function readObjectPages(
  { request, createError }: S3Listing<ListObjectsV2CommandOutput, ObjectPosition>,
  StartAfter?: string,
) {
  return readAllPages<ListObjectsV2CommandOutput, ObjectPosition>({
    first: { StartAfter },
    createError,
    async request(position) {
      const page = requireListing(await request(position), createError)
      const resumedAfter = position.StartAfter === StartAfter ? undefined : position.StartAfter
      if (resumedAfter && page.Contents?.some(({ Key }) => decodeListedKey(page, Key) === resumedAfter))
        throw createError('its server truncates the listing without a continuation token, and ignores start-after')
      return page
    },
    getNext(page) {
      if (!hasMoreObjects(page)) return undefined
      if (page.NextContinuationToken) return { ContinuationToken: page.NextContinuationToken }
      // The last key of a page with common prefixes is not the last entry that the server has listed.
      return page.CommonPrefixes?.length ? {} : { StartAfter: decodeListedKey(page, page.Contents?.at(-1)?.Key) }
    },
  })
}

/**
 * Returns true if a server can continue a listing after any key, which needs an index in key order. The test asks for
 * the keys after the last possible one. `rclone serve s3` lists by date, and starts again if it does not find that key.
 *
 * @param prefix - The prefix of the listing, which must have objects.
 * @param request - Sends `ListObjectsV2` for that prefix.
 */
export async function canListAfterAnyKey(
  prefix: string,
  request: (fields: ObjectPosition & { MaxKeys: number }) => Promise<ListObjectsV2CommandOutput>,
): Promise<boolean> {
  const StartAfter = `${prefix}~~~~`
  const page = await request({ StartAfter, MaxKeys: 1 })
  return (page.Contents ?? []).every(({ Key }) => decodeListedKey(page, Key) > StartAfter)
}

/**
 * Yields the pages of `ListObjectVersions`.
 *
 * @throws The error of `createError` if a response is not a listing, or if the listing cannot be continued.
 */
export const readVersionPages = ({
  request,
  createError,
}: S3Listing<ListObjectVersionsCommandOutput, VersionPosition>) =>
  readAllPages<ListObjectVersionsCommandOutput, VersionPosition>({
    first: {},
    createError,
    request: async (position) => requireListing(await request(position), createError),
    getNext(page) {
      if (!page.IsTruncated) return undefined
      const KeyMarker = decodeListedKey(page, page.NextKeyMarker)
      return KeyMarker ? { KeyMarker, VersionIdMarker: page.NextVersionIdMarker || undefined } : {}
    },
  })

/** The advice for a listing that cannot be continued. */
export const INCOMPLETE_LISTING_ADVICE = 'update the storage server, or check any proxy in front of it'

/** Returns a function that creates the STORE_UNSUPPORTED error for an incomplete listing of a repository. */
export const incompleteListingError =
  (store: string, prefix: string) =>
  (reason: string): HoldfastError =>
    errors.storeUnsupported(`Cannot list ${prefix || 'the objects'} in ${store}: ${reason}`, {
      object: store,
      next: INCOMPLETE_LISTING_ADVICE,
    })
