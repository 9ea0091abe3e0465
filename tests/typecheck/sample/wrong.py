"""Mistakes that both type checkers must report."""

from django_nobroker import Batch, Job, Limit, Queue, TaskContext, policy, send, task

from .tasks import add, double, import_rows, index_products, send_welcome

task(max_retries=3)  # error
task(max_attempts="3")  # error
task(limit=2)  # error
task(takes_context=True)(double)  # error
policy(timeout="30")  # error
policy(queue_name="emails")  # error

index_products.enqueue("1")  # error
index_products.enqueue([1, 2])  # error
send_welcome.enqueue("1")  # error
send_welcome.enqueue()  # error
send_welcome.enqueue(1, priority=5)  # error
send_welcome.using(priority=5).enqueue("1")  # error
send_welcome.using(subject="a").enqueue_on_commit("1")  # error
send_welcome.using(subject=1)  # error
send_welcome.using(countdown=5)  # error
send_welcome.using(run_after=60)  # error
send_welcome.using(rate=Limit(1))  # error
send_welcome.using(limit=[2])  # error
send_welcome.using(batch="import")  # error
send_welcome.enqueue_many([1, 2])  # error
send_welcome(1)  # error
import_rows.enqueue(1)  # error
text: str = add.enqueue(1).return_value  # error

Queue().enqueue(1, priority="high")  # error
Queue().enqueue(1, limits=Limit(1))  # error
Job.objects.filter(queue="a").about(1)  # error
Job.objects.filter(queue="a").retry(spread="slowly")  # error
Batch(name=1)  # error
send(1, 2)  # error


async def mistakes(context: TaskContext) -> None:
    await send_welcome.aenqueue("1")  # error
    await Queue().aenqueue(1, priority="high")  # error
    await Queue().alease("2")  # error
    await Queue().aack(1)  # error
    context.job.sleep("pause", "a day")  # error
    context.job.step("double", double, "1")  # error
    context.job.receive("approval", timeout="a week")  # error
    context.jobs.sleep("pause", 1)  # error
