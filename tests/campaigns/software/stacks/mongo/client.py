import pymongo

URL = "mongodb://mongo1,mongo2,mongo3/?replicaSet=rs0&w=majority"
mongo = pymongo.MongoClient(URL, socketTimeoutMS=5000, connectTimeoutMS=3000)


def store():
    return mongo.test.rows.insert_one({}).inserted_id


def verify(keys):
    assert set(keys) <= {str(row["_id"]) for row in mongo.test.rows.find()}
    states = sorted(one["stateStr"] for one in mongo.admin.command("replSetGetStatus")["members"])
    assert states == ["PRIMARY", "SECONDARY", "SECONDARY"], states
