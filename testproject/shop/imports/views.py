from django.contrib.auth.decorators import login_required, permission_required
from django.forms import modelform_factory
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_POST

from django_nobroker import Batch, Job, send

from .models import Upload
from .tasks import set_status, start_import

UploadForm = modelform_factory(Upload, fields=["file"])


@login_required
def create(request):
    form = UploadForm(
        request.POST or None, request.FILES or None, instance=Upload(owner=request.user)
    )
    if not form.is_valid():
        return render(request, "shop/upload_form.html", {"form": form})
    start_import(upload := form.save())
    return redirect("upload", upload.pk)


@login_required
def detail(request, pk):
    is_manager = request.user.has_perm("shop.approve_upload")
    upload = get_object_or_404(Upload if is_manager else request.user.uploads, pk=pk)
    progress = next((batch.progress() for batch in Batch.about(upload)), None)
    return render(request, "shop/upload_detail.html", {"upload": upload, "progress": progress})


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
    if send(Job.objects.about(upload), "approval", "approve" in request.POST):
        upload.reviewer = request.user
        upload.save(update_fields=["reviewer"])
    return redirect("upload", pk)
