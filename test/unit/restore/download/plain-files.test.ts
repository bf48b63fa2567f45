import { readFile } from 'node:fs/promises'
import { expect, it } from 'vitest'
import { MANUAL_RESTORE_HEADING, listManualSteps } from '../../../../src/restore/download/plain-files.ts'
import { DRIVERS } from '../../../../src/drivers/registry.ts'
import { manifestOf } from '../../../support/catalog.ts'

const others = Object.keys(DRIVERS).filter((driver) => !driver.startsWith('postgres-'))

it.each(others)(
  'the manual steps after an offline restore of %s use no PostgreSQL tools and refer to an existing page',
  async (driver) => {
    const next = listManualSteps(manifestOf('it', '20260101_000000_manual', [], { driver }), '/restored').join('\n')
    expect(next).not.toMatch(/pg_|psql|PGHOST/)
    const [page] = /docs\/drivers\/\S+\.md/.exec(next) ?? []
    if (page)
      expect(await readFile(new URL(`../../../../${page}`, import.meta.url), 'utf8')).toContain(
        `## ${MANUAL_RESTORE_HEADING}`,
      )
    else expect(['files', 'command']).toContain(driver)
  },
)
