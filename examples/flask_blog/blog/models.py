from uuid import uuid4

from blog.extensions import db


class Post(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    author = db.Column(db.String(80), nullable=False)
    body = db.Column(db.Text, nullable=False)


class Export(db.Model):
    id = db.Column(db.Uuid, primary_key=True, default=uuid4)  # it is in the URL, so nobody must guess it
    author = db.Column(db.String(80), nullable=False)
    job_id = db.Column(db.BigInteger)
    text = db.Column(db.Text)
