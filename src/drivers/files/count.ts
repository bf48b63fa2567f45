import type { Inventory } from '../../core/records.ts'
import type { TreeEntry } from './entries.ts'
import type { GitState } from './git.ts'

/** Totals of a tree. The manifest records them, and verification compares them with the restored tree. */
export interface TreeCounts {
  files: number
  folders: number
  links: number
  /** Number of FIFOs. */
  others: number
  /** Total size of the files. A file with several hard links counts once. */
  bytes: number
}

export function createTreeCounter(): { counts: TreeCounts; add(entry: Pick<TreeEntry, 'type' | 'size'>): void } {
  const counts: TreeCounts = { files: 0, folders: 0, links: 0, others: 0, bytes: 0 }
  return {
    counts,
    add({ type, size }) {
      if (type === 'file' || type === 'hard link') counts.files += 1
      else if (type === 'folder') counts.folders += 1
      else if (type === 'link') counts.links += 1
      else counts.others += 1
      if (type === 'file') counts.bytes += size
    },
  }
}

export function buildInventory(counts: TreeCounts, digest: string, git?: GitState): Inventory {
  return {
    tree: { ...counts },
    index: { digest },
    ...(git && { git: { ...git } }),
  }
}

/** Returns the counts from a manifest's inventory, or undefined if it has none. */
export function getRecordedCounts(inventory: Inventory | undefined): TreeCounts | undefined {
  const tree = inventory?.['tree']
  return tree && (Object.fromEntries(Object.entries(tree).map(([name, value]) => [name, Number(value)])) as unknown as TreeCounts)
}
