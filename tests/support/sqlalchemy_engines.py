"""SQLAlchemy engines for the databases of `made` in `outbox_fixtures`."""

import sqlalchemy


def engine_for(tables):
    driver = "sqlite" if tables.lite else "mysql+pymysql" if tables.mysql else "postgresql+psycopg"
    return sqlalchemy.create_engine(sqlalchemy.make_url(tables.url).set(driver), poolclass=sqlalchemy.NullPool)
