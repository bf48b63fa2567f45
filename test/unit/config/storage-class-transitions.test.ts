import { describe, expect, it } from 'vitest'
import { parseConfig } from '../../../src/config/load.ts'
import type { HoldfastError } from '../../../src/core/errors.ts'

const config = (
  lines: string[],
  driver = 'driver: files, root: /srv/orders',
  type = 'type: s3, bucket: backups',
) => `repositories:
  cold: { ${[type, ...lines].join(', ')} }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { ${driver}, repository: cold } }
`
const read = (...given: Parameters<typeof config>) =>
  parseConfig(config(...given), 'holdfast.yaml').repositories['cold']
function problemsOf(...given: Parameters<typeof config>): string[] {
  try {
    read(...given)
  } catch (error) {
    const problems = (error as HoldfastError).details['problems'] as { path: string; message: string }[]
    return problems.map(({ path, message }) => `${path}: ${message}`)
  }
  return []
}

const GLACIER = '{ after: 90d, storageClass: GLACIER }'

describe('storage class settings', () => {
  it('accept transitions by age and apply retrieval defaults', () => {
    expect(read([`transitions: [${GLACIER}]`, 'retrieval: { tier: Bulk }'])).toMatchObject({
      transitions: [{ after: '90d', storageClass: 'GLACIER' }],
      retrieval: { tier: 'Bulk', days: 7, pollInterval: '15m' },
    })
    expect(problemsOf([`transitions: [{ after: 30d, storageClass: STANDARD_IA }, ${GLACIER}]`])).toEqual([])
  })

  it('require an S3 storage class and an S3 repository', () => {
    expect(problemsOf(['transitions: [{ after: 90d, storageClass: COLD }]'])).toEqual([
      expect.stringContaining('storageClass'),
    ])
    expect(problemsOf([`transitions: [${GLACIER}]`], undefined, 'type: folder, path: /srv')).toEqual([
      expect.stringContaining('transitions'),
    ])
  })

  it('refuse an archive class for new recovery points, which verification must read immediately', () => {
    expect(problemsOf(['storageClass: DEEP_ARCHIVE'])).toEqual([
      expect.stringContaining('use transitions to move old backups there'),
    ])
  })

  it('refuse a transition out of an archive class', () => {
    const later = '{ after: 365d, storageClass: DEEP_ARCHIVE }'
    expect(problemsOf([`transitions: [${GLACIER}, ${later}]`])).toEqual([
      expect.stringContaining('cannot be moved from GLACIER'),
    ])
    const kinds = [
      '{ after: 90d, storageClass: GLACIER, kinds: [manual] }',
      '{ after: 365d, storageClass: DEEP_ARCHIVE, kinds: [scheduled] }',
    ]
    expect(problemsOf([`transitions: [${kinds.join(', ')}]`])).toEqual([])
  })

  it('refuse transitions for pgBackRest sources', () => {
    const physical =
      'driver: postgres-physical, connection: "host=db1 dbname=orders", stanza: orders, pgbackrestConfig: /etc/pgbackrest.conf'
    expect(problemsOf([`transitions: [${GLACIER}]`], physical)).toContainEqual(
      expect.stringContaining('transitions: orders uses pgBackRest'),
    )
  })

  it('refuse a retrieval tier that the storage class does not support', () => {
    expect(
      problemsOf(['transitions: [{ after: 90d, storageClass: DEEP_ARCHIVE }]', 'retrieval: { tier: Expedited }']),
    ).toEqual([expect.stringContaining('retrieval.tier: for DEEP_ARCHIVE the tier must be Standard')])
  })
})
