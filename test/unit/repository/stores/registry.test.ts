import { expect, it } from 'vitest'
import {
  locateRepository,
  parseRepository,
  repositorySchema,
  STORES,
} from '../../../../src/repository/stores/registry.ts'

it.each(Object.entries(STORES))(
  'parses the URL format of %s into valid settings of that type',
  (type, { urlFormat }) => {
    const config = repositorySchema.parse(parseRepository(urlFormat))
    expect(config.type).toBe(type)
    expect(locateRepository(config).name).toBe(urlFormat.replace(/^folder:|user@/, ''))
  },
)

it.each(Object.values(STORES))('suggests $urlFormat for an unknown URL', ({ urlFormat }) => {
  expect(() => parseRepository('ftp://host/path')).toThrow(
    expect.objectContaining({ code: 'INPUT_INVALID', next: expect.stringContaining(urlFormat) }),
  )
})
