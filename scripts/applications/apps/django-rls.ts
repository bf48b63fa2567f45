/** django-rls, which forces row security also on the owner of a table. */
import type { Application } from '../application.ts'
import { DJANGO, runDjango, writeDjangoProject } from '../django.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '2.0.1'

const settings = "INSTALLED_APPS = ['django.contrib.contenttypes', 'django.contrib.auth', 'django_rls', 'project']"

const models = `
from django.contrib.auth.models import User
from django_rls.context import system_rls_context
from django_rls.models import RLSModel
from django_rls.policies import UserPolicy
class Note(RLSModel):
    user = models.ForeignKey(User, on_delete=models.CASCADE)
    text = models.TextField()
    class Meta:
        rls_policies = [UserPolicy('own_notes')]`

const ADD_NOTES = `
for user in User.objects.all():
    with system_rls_context(user_id=user.id):
        Note.objects.bulk_create(Note(user=user, text=uuid4().hex) for _ in range(100))`

const CREATE = `
call_command('makemigrations', 'project')
call_command('migrate')
Note.enable_rls()
User.objects.bulk_create(User(username=name) for name in ['ada', 'bo', 'cy'])
${ADD_NOTES}`

const CHECK = `
call_command('migrate', check_unapplied=True)
${ADD_NOTES}
        assert [note.user_id for note in Note.objects.all()] == [user.id] * 300
assert User.objects.count() == 3`

export const djangoRls: Application = {
  name: 'django-rls',
  title: `django-rls ${VERSION}`,
  install: fromPyPI(`django-rls==${VERSION}`, ...DJANGO),
  async create(deployment) {
    await writeDjangoProject(deployment, { engine: 'django_rls.backends.postgresql', settings, models })
    await runDjango(deployment, CREATE)
  },
  change: (deployment) => runDjango(deployment, ADD_NOTES),
  check: {
    description: 'migration status; users see only their own rows',
    run: (deployment) => runDjango(deployment, CHECK),
  },
}
