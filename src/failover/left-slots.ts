import type { FailoverPlan, SiteFacts } from '../contract/failover.ts'

export interface SlotCheckInput {
  from: string
  to: string
  facts: Record<string, SiteFacts>
  /** The group's own slot, which is recreated wherever it is needed. */
  own: string
}

/** Warns about replication slots that the new primary lacks, because their consumers would silently miss changes. Never blocks the run. */
export function checkMissingSlots({ from, to, facts, own }: SlotCheckInput): FailoverPlan['findings'] {
  const finding = (ok: boolean, detail: string) => [{ name: 'replication slots', ok, blocks: false, detail }]
  const old = facts[from]?.slots
  if (!old) {
    if (facts[to]?.walLevel !== 'logical') return []
    return finding(false, `Cannot read the slots of ${from}: subscriptions and other consumers of changes need new ones on ${to}`)
  }
  const synced = new Set(facts[to]?.slots?.filter((slot) => slot.synced).map(({ name }) => name))
  const missing = old.filter(({ name }) => name !== own && !synced.has(name))
  const names = (kind: 'logical' | 'physical') => missing.filter((slot) => slot.kind === kind).map(({ name }) => name)
  const [logical, physical] = [names('logical'), names('physical')]
  const warnings = [
    logical.length > 0 &&
      `${to} does not have the slots ${logical.join(', ')} of ${from}, so their consumers miss changes. Create them on ${to}, and let each consumer read its tables again; PostgreSQL 17 copies slots that have failover = true`,
    physical.length > 0 && `standbys that stream through ${physical.join(', ')} of ${from} need that slot on ${to}`,
  ].filter((one) => one !== false)
  return warnings.length > 0 ? finding(false, warnings.join('; ')) : finding(true, 'every slot exists on both sites')
}
