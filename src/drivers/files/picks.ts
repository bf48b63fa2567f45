import { HoldfastError } from '../../core/errors.ts'
import type { TreeEntry } from './entries.ts'
import { listAncestors, type BytePath } from './names.ts'
import { matchPathOrAncestor, compilePatterns } from './patterns.ts'

/** The archive members that a restore extracts: the requested paths, their parent directories and their hard link targets. */
export interface RequestedPaths {
  /** True if the path was requested. In contrast, `takes` also accepts parent directories and hard link targets. */
  chosen(path: BytePath): boolean
  takes(path: BytePath): boolean
  /** True if the whole recovery point was requested. */
  whole: boolean
  /** Paths that are extracted only because a requested hard link refers to them. They are removed after the extraction. */
  helpers: ReadonlySet<BytePath>
}

export const ALL_PATHS: RequestedPaths = { chosen: () => true, takes: () => true, whole: true, helpers: new Set() }

/** Resolves the requested patterns against the index. Throws NOT_FOUND if a pattern matches no path. */
export async function resolveRequestedPaths(
  parts: readonly string[] | undefined,
  index: () => AsyncIterable<TreeEntry>,
): Promise<RequestedPaths> {
  if (parts === undefined) return ALL_PATHS
  const patterns = compilePatterns(parts)
  const matched = new Set<string>()
  const folders = new Set<BytePath>()
  const linkTargets = new Set<BytePath>()
  const chosen = (path: BytePath) => matchPathOrAncestor(patterns, path) !== undefined
  for await (const { path, type, target } of index()) {
    for (const text of parts) if (!matched.has(text) && matchPathOrAncestor(compilePatterns([text]), path) !== undefined) matched.add(text)
    if (!chosen(path)) continue
    for (const folder of listAncestors(path)) folders.add(folder)
    if (type === 'hard link' && target !== undefined && !chosen(target)) linkTargets.add(target)
  }
  const missing = parts.filter((text) => !matched.has(text))
  if (missing.length > 0)
    throw new HoldfastError('NOT_FOUND', `nothing in the recovery point matches ${missing.join(', ')}`, {
      object: missing[0],
      next: 'give a file name, or a path relative to the root of the source',
    })
  return { chosen, whole: false, takes: (path) => chosen(path) || folders.has(path) || linkTargets.has(path), helpers: linkTargets }
}

/**
 * Yields the index entries as they should appear after a partial restore. If the target of a hard link was not requested, the first
 * requested link becomes the regular file.
 */
export async function* filterRequestedEntries(
  entries: AsyncIterable<TreeEntry>,
  { takes, helpers }: RequestedPaths,
): AsyncGenerator<TreeEntry> {
  const first = new Map<BytePath, TreeEntry>()
  for await (const entry of entries) {
    if (!takes(entry.path)) continue
    if (helpers.has(entry.path)) {
      first.set(entry.path, entry)
      continue
    }
    const source = entry.type === 'hard link' ? first.get(entry.target ?? '') : undefined
    if (!source) yield entry
    else if (helpers.has(source.path)) {
      const { target: _, ...file } = { ...source, path: entry.path }
      first.set(source.path, { ...source, path: entry.path })
      yield file
    } else yield { ...entry, target: source.path }
  }
}
