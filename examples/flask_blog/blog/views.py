from flask import Blueprint, request

from blog.extensions import db, jobs
from blog.models import Export, Post
from blog.tasks import export_posts

views = Blueprint("blog", __name__)


@views.post("/authors/<author>/posts")
def create_post(author):
    post = Post(author=author, body=request.form["body"])
    db.session.add(post)
    db.session.commit()
    return {"id": post.id}, 201


@views.post("/authors/<author>/exports")
def start_export(author):
    export = Export(author=author)
    db.session.add(export)
    db.session.flush()
    export.job_id = export_posts.using(db.session).enqueue(export.id).id
    db.session.commit()  # the export and its job, or neither
    return {"id": export.id}, 202


@views.get("/exports/<uuid:id>")
def show_export(id):
    export = db.get_or_404(Export, id)
    if export.text is not None:
        return {"state": "succeeded", "text": export.text}
    job = jobs.jobs.get(export.job_id)
    return {"state": job.state, "done": job.progress.done if job.progress else 0}
