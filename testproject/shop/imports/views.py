import hashlib

from django import forms
from django.contrib.auth.decorators import login_required, permission_required
from django.http import FileResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_POST

from django_nobroker import Batch, Job, send
from testproject.shop.forms import OnceForm

from .models import Upload
from .tasks import set_status, start_import


class UploadForm(OnceForm):
    file = forms.FileField()

    def content(self):
        digest = hashlib.sha256()
        for chunk in self.cleaned_data["file"].chunks():
            digest.update(chunk)
        return digest.hexdigest()


@never_cache
@login_required
def create(request):
    form = UploadForm(request.POST or None, request.FILES or None)
    if not form.is_valid():
        context = {"form": form, "uploads": request.user.uploads.order_by("-pk")}
        return render(request, "shop/upload_form.html", context)
    upload, is_new = request.user.uploads.get_or_create(submission=form.submission(request.user))
    if is_new:
        upload.file = form.cleaned_data["file"]
        upload.save()
        start_import(upload)
    return redirect(upload)


@login_required
def detail(request, pk):
    upload = get_visible_upload(request.user, pk)
    progress = next((batch.progress() for batch in Batch.about(upload)), None)
    return render(request, "shop/upload_detail.html", {"upload": upload, "progress": progress})


@login_required
def download(request, pk):
    return FileResponse(get_visible_upload(request.user, pk).file.open(), as_attachment=True)


def get_visible_upload(user, pk):
    return get_object_or_404(
        Upload if user.has_perm("shop.approve_upload") else user.uploads, pk=pk
    )


@login_required
@permission_required("shop.approve_upload", raise_exception=True)
def approvals(request):
    waiting = Upload.objects.filter(status=Upload.Status.REVIEW, reviewer=None)
    uploads = waiting.select_related("owner").order_by("pk")
    return render(request, "shop/approvals.html", {"uploads": uploads})


@login_required
@require_POST
def cancel(request, pk):
    upload = get_object_or_404(request.user.uploads, pk=pk)
    if any(batch.cancel() for batch in Batch.about(upload)):
        set_status(upload, Upload.Status.CANCELLED)
    return redirect("upload", pk)


@permission_required("shop.approve_upload", raise_exception=True)
@require_POST
def decide(request, pk):
    upload = get_object_or_404(Upload.objects.exclude(status=Upload.Status.IMPORTING), pk=pk)
    if not send(Job.objects.about(upload), "approval", "approve" in request.POST):
        return redirect(f"{upload.get_absolute_url()}?late=1")
    upload.reviewer = request.user
    upload.save(update_fields=["reviewer"])
    return redirect("upload", pk)
