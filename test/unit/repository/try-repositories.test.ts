/** Tests the fallback from one repository to the next. */
import { describe, expect, it } from 'vitest'
import { FALLBACK_ERROR_CODES, HoldfastError } from '../../../src/core/errors.ts'
import { tryRepositories } from '../../../src/repository/try-repositories.ts'

const away = new HoldfastError('STORE_UNREACHABLE', 'it is away')
const stopped = new HoldfastError('CANCELLED', 'it was stopped')
const ask = async (answers: Record<string, string | undefined | Error>) => {
  const asked: string[] = []
  const look = async (place: string) => {
    asked.push(place)
    const answer = answers[place]
    if (answer instanceof Error) throw answer
    return answer
  }
  return {
    ...(await tryRepositories(Object.keys(answers), look, ({ code }) => FALLBACK_ERROR_CODES.includes(code))),
    asked,
  }
}

describe('tryRepositories', () => {
  it('returns the first result and does not query the remaining repositories', async () => {
    expect(await ask({ hot: 'own', dr: 'copy' })).toEqual({ found: 'own', failures: [], asked: ['hot'] })
    expect(await ask({ hot: away, dr: undefined, offsite: 'copy' })).toEqual({
      found: 'copy',
      failures: [{ repository: 'hot', error: away }],
      asked: ['hot', 'dr', 'offsite'],
    })
  })

  it('returns the failure of each repository if none has a result', async () => {
    expect(await ask({ hot: away, dr: away })).toMatchObject({
      found: undefined,
      failures: [{ repository: 'hot' }, { repository: 'dr' }],
    })
  })

  it('rethrows an error that is not eligible for fallback', async () => {
    await expect(ask({ hot: stopped, dr: 'copy' })).rejects.toBe(stopped)
    await expect(ask({ hot: new TypeError('a mistake'), dr: 'copy' })).rejects.toThrow(TypeError)
  })
})
