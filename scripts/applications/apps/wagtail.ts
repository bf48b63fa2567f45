/** Wagtail, a content management system with full-text search in PostgreSQL. */
import type { Application } from '../application.ts'
import { DJANGO, runDjango, writeDjangoProject } from '../django.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '8.1.1'

const settings = `
INSTALLED_APPS = ['wagtail.' + name for name in 'contrib.forms contrib.redirects embeds users documents images search admin'.split()]
INSTALLED_APPS += ['wagtail', 'taggit'] + ['django.contrib.' + name for name in 'auth contenttypes sessions postgres staticfiles'.split()]
STATIC_URL = '/static/'
ROOT_URLCONF = 'wagtail.urls'
WAGTAILADMIN_BASE_URL = 'http://localhost'`

const PUBLISH = `
from wagtail.models import Page
for _ in range(10):
    Page.objects.get(depth=2).add_child(instance=Page(title=f'Article {uuid4().hex}')).save_revision().publish()`

const CHECK = `
call_command('migrate', check_unapplied=True)
${PUBLISH}
assert not any(Page.find_problems())
assert Page.objects.live().search('article').count() == 30`

export const wagtail: Application = {
  name: 'wagtail',
  title: `Wagtail ${VERSION}`,
  install: fromPyPI(`wagtail==${VERSION}`, ...DJANGO),
  async create(deployment) {
    await writeDjangoProject(deployment, { settings })
    await runDjango(deployment, `call_command('migrate')${PUBLISH}`)
  },
  change: (deployment) => runDjango(deployment, PUBLISH),
  check: {
    description: 'migration status; publishes and searches pages',
    run: (deployment) => runDjango(deployment, CHECK),
  },
}
