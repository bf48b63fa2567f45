import { startRedis } from '../../scripts/toolbox/redis.ts'
import { describeDriver } from '../conformance/driver.ts'
import { openHarness } from '../support/redis-harness.ts'
import { REDIS_PROGRAMS } from '../support/redis.ts'

describeDriver('redis', () => openHarness({ start: startRedis, programs: REDIS_PROGRAMS() }))
