from uuid import UUID

from flask import current_app

from blog.extensions import db, jobs
from blog.models import Export, Post
from rowlock import current_context


@jobs.job
def export_posts(export_id: UUID, bullet="-"):
    export = db.session.get(Export, export_id)
    posts = db.session.scalars(db.select(Post).filter_by(author=export.author).order_by(Post.id)).all()
    lines = [current_app.config["EXPORT_TITLE"]]
    for done, post in enumerate(posts, 1):
        lines.append(f"{bullet} {post.body}")
        current_context().progress(done, len(posts))
    export.text = "\n".join(lines)
    db.session.commit()
