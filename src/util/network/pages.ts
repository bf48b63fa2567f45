/** Follows the pages of a remote listing, so that a listing is either complete or fails. */

/** How to read a listing. A position is a plain object with the parameters that select a page. */
export interface PagedListing<Page, Position extends object> {
  first: Position
  request(position: Position): Promise<Page>
  /** Returns the position after a page, or undefined if the page says that it is the last. */
  getNext(page: Page): Position | undefined
  /** Creates the error for an incomplete listing. `reason` is a clause about the server. */
  createError(reason: string): Error
}

/**
 * Yields all pages of a listing.
 *
 * @throws The error of `createError` if a page says that more follow, but its next position is empty or was requested
 *   before.
 */
export async function* readAllPages<Page, Position extends object>(
  listing: PagedListing<Page, Position>,
): AsyncGenerator<Page> {
  const requested = new Set<string>()
  for (let position: Position | undefined = listing.first; position; ) {
    requested.add(JSON.stringify(position))
    const page: Page = await listing.request(position)
    position = listing.getNext(page)
    if (position && (requested.has(JSON.stringify(position)) || !Object.values(position).some(Boolean)))
      throw listing.createError('its server says that the listing is incomplete, but not where it continues')
    yield page
  }
}
