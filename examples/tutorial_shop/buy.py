# buy.py
import sys

import shop
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

engine = create_engine(shop.URL)
shop.Base.metadata.create_all(engine)

with Session(engine) as session, session.begin():
    shop.check_out(session, sys.argv[1])
