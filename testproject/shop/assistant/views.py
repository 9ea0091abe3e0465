from django.db import transaction
from django.forms import modelform_factory
from django.http import JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_POST

from django_nobroker import Job

from .models import Answer
from .tasks import translate_answer, write_answer

QuestionForm = modelform_factory(Answer, fields=["question"])
LABELS = {
    "ready": "Waiting",
    "leased": "Writing",
    "done": "Done",
    "dead": "Failed",
    "cancelled": "Stopped",
}


def customer_of(request):
    return request.user.pk or "guest"


def create(request):
    form = QuestionForm(request.POST or None)
    if not form.is_valid():
        return render(request, "shop/answer_form.html", {"form": form})
    answer = form.save()
    write_answer.using(subject=answer).enqueue(str(answer.pk))
    return redirect("answer", answer.pk)


def detail(request, pk):
    answer = get_object_or_404(Answer, pk=pk)
    return render(request, "shop/answer_detail.html", {"answer": answer, **progress_of(answer)})


# On SQLite, each request's transaction would take the write lock.
@transaction.non_atomic_requests
@never_cache
def poll(request, pk):
    return JsonResponse(progress_of(get_object_or_404(Answer, pk=pk)))


def progress_of(answer):
    state = Job.objects.about(answer).values_list("state", flat=True).first() or "done"
    # After the state, so that a finished job comes with its whole text.
    answer.refresh_from_db()
    return {"text": answer.text, "label": LABELS[state], "is_busy": state in {"ready", "leased"}}


@require_POST
def stop(request, pk):
    answer = get_object_or_404(Answer, pk=pk)
    Job.objects.about(answer).cancel(terminate=True)
    return redirect("answer", pk)


@require_POST
def translate(request, pk):
    answer = get_object_or_404(Answer, pk=pk)
    translate_answer.using(subject=answer).enqueue(customer_of(request), str(answer.pk))
    return redirect("answer", pk)
