import { describe, expect, it } from 'vitest'
import { renderConfigDocs, findOutdatedDocs } from '../../../scripts/config-reference.ts'

describe('the holdfast.yaml reference', () => {
  it('matches the schema (regenerate with node scripts/config-reference.ts)', () => {
    expect(findOutdatedDocs()).toEqual([])
  })

  it('has every key of the schema', () => {
    const { 'config.md': page = '', 'config.schema.json': schema = '' } = renderConfigDocs()
    const keys = new Set<string>()
    JSON.parse(schema, (_, value: { properties?: object }) => {
      for (const name of Object.keys(value?.properties ?? {})) if (name !== 'driver' && name !== 'type') keys.add(name)
      return value
    })
    expect(keys.size).toBeGreaterThan(60)
    for (const key of keys) expect(page).toMatch(new RegExp(`\\b${key}\\b`))
  })

  it('lists settings common to all drivers once, before the driver-specific tables', () => {
    const { 'config.md': page = '' } = renderConfigDocs()
    const rows = page.split('\n').filter((line) => line.startsWith('| `retention.keepLast` |'))
    expect(rows).toHaveLength(1)
    expect(page.indexOf(String(rows[0]))).toBeLessThan(page.indexOf('## `sources.<name> (driver: '))
    const [shared = '', ofKind = ''] = [
      /## `sources\.<name>`\n[^#]*/,
      /## `sources\.<name> \(driver: postgres-physical\)`\n[^#]*/,
    ].map((table) => table.exec(page)?.[0])
    expect(shared).not.toContain('pitrWindow')
    expect(ofKind).toContain('| `pitrWindow` |')
  })
})
